#!/bin/bash
# Runs jdml or a Python script on the GPUs of several SLURM nodes, with one process for each GPU:
#
#   sbatch deploy/slurm.sh jdml train --out /shared/run
#
# Options of sbatch before the file name replace those below.
#SBATCH --job-name=jdml
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log

# A run saves when it gets SIGTERM. SLURM sends SIGTERM when it preempts a job, and SIGUSR1 two minutes
# before the time limit. A shell around each process passes either on as SIGTERM and waits, because
# SLURM kills whatever outlives this shell. Some clusters signal the shell's children too. An idle child
# shows this, and the shell then adds no second SIGTERM, which ends many scripts before they have saved.
# shellcheck disable=SC2016
task='
# Processes that iterate over a set in different orders would trace different programs.
export PYTHONHASHSEED=${PYTHONHASHSEED:-0}
(trap "" USR1; exec "$@") & run=$!
(trap "" USR1; exec sleep 1000d >/dev/null 2>&1) & idle=$!
told=
tell() { [ -n "$told" ] || kill -TERM $run 2>/dev/null; told=1; }
trap "again=1; tell" USR1
trap "again=1; sleep 0.5; kill -0 $idle 2>/dev/null || told=1; tell" TERM
again=1
while [ -n "$again" ]; do again=; wait $run; status=$?; done # a signal interrupts wait
kill $idle 2>/dev/null
exit $status'

if [ "${1:-}" = jdml ]; then set -- -m "$@"; fi

# srun of SLURM 22.05 and 23.02 does not inherit --cpus-per-task.
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}
# This shell gets SIGTERM when SLURM ends the job. It then waits for the run, and leaves it to SLURM
# whether the job is queued again: a preempted job is, a canceled one is not.
ended=
trap 'ended=1' TERM
# A cluster's KillOnBadExit or WaitTime would kill the other processes soon after the first one exits,
# although they may still be saving or exporting. jdml itself ends them after a failure.
srun --kill-on-bad-exit=0 --wait=0 bash -c "$task" task "${PYTHON:-.venv/bin/python}" "$@"
status=$?
if [ "$status" -eq 75 ] && [ -z "$ended" ]; then # stopped and saved: continue in a new allocation
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
