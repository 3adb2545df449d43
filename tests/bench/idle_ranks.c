/* Preloaded by ior.py. Open MPI's ranks spin at barriers, which would take the CPUs from the
 * servers. This makes them sleep instead. */
#include <sched.h>
#include <unistd.h>

int sched_yield(void) { return usleep(5000); }
