#!/bin/bash
# Runs a Python script on the GPUs of several SLURM nodes, with one process for each GPU:
#
#   sbatch deploy/slurm.sh experiments/train_lm/run.py --out /shared/run
#
# Options of sbatch before the file name replace those below.
#SBATCH --job-name=jdml
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --time=24:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log

# SLURM kills a step 30 s after it sends SIGTERM, which may be too early for saving. It therefore sends
# SIGUSR1 two minutes before the time limit. A shell around each process converts this signal to
# SIGTERM, and the run then saves a checkpoint.
# shellcheck disable=SC2016
task='
trap "kill -TERM \$!" USR1
env --ignore-signal=USR1 "$@" &
wait $!; status=$?
if [ $status -eq 138 ]; then wait $!; status=$?; fi # 138: the signal interrupted wait
exit $status'

srun bash -c "$task" task "${PYTHON:-.venv/bin/python}" "$@"
status=$?
if [ "$status" -eq 75 ]; then # stopped and saved, but not finished: continue in a new allocation
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
