#!/bin/bash
#SBATCH --nodes=4
#SBATCH --signal=B:TERM@60
# A job with one directory in the RAM of all its nodes: sbatch slurm.sh
set -eu
dir=/tmp/job-$SLURM_JOB_ID
trap 'dfs down "$dir"' EXIT # Also if the job fails, is cancelled or runs out of time.
dfs up "$dir"
# Fails if tasks have a private /tmp that ssh logins do not share.
# See "Scheduler scripts" in src/doc/start/jobs.md.
srun --ntasks-per-node=1 mountpoint "$dir"

# With choom, a job that runs out of memory loses a task, and not its files. 300 thousandths
# of the memory are a little more than the quarter that dfs takes by default.
cp -r input "$dir"                                     # Your data goes in,
srun --ntasks-per-node=1 choom -n 300 -- ./task "$dir" # your program runs on all nodes,
cp -r "$dir/output" .                                  # and the results come out.
