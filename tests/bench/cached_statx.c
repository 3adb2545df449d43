/* Preloaded into a mount by instructions.py. Valgrind runs no other thread during statx(2), so the
 * mount would wait forever for the attributes of its own root. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int statx(int directory, const char *path, int flags, unsigned mask, struct statx *result) {
    return syscall(SYS_statx, directory, path, flags | AT_STATX_DONT_SYNC, mask, result);
}
