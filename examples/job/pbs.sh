#!/bin/bash
#PBS -l select=4
#PBS -l place=scatter
# A job with one directory in the RAM of all its hosts: qsub pbs.sh
set -eu
cd "$PBS_O_WORKDIR"
dir=/tmp/job-$PBS_JOBID
trap 'dfs down "$dir"' EXIT # Also if the job fails or is deleted.
dfs up "$dir"

# With choom, a job that runs out of memory loses a task, and not its files. 300 thousandths
# of the memory are a little more than the quarter that dfs takes by default.
cp -r input "$dir"                    # Your data goes in,
mpiexec choom -n 300 -- ./task "$dir" # your program runs on all hosts,
cp -r "$dir/output" .                 # and the results come out.
