#!/bin/sh
# Runs a job on a DistroML cluster within the allocation, or resumes it: deploy/slurm/README.md
#
#   sbatch --nodes=4 --time=12:00:00 distroml.sbatch STATE_DIR job.yaml
#   sbatch --nodes=4 --time=12:00:00 distroml.sbatch STATE_DIR --workers 4 -- python train.py
#
# With GPUs, ask for processors and memory too: --gpus-per-node=4 --cpus-per-gpu=8 --mem-per-gpu=64G
#
#SBATCH --job-name=distroml
#SBATCH --ntasks-per-node=1
#
# The allocation outlives a failed host, as the cluster does.
#SBATCH --no-kill
#
# Five minutes before the time limit the runs are saved, and the job goes back into the queue.
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

exec distroml slurm "$@"
