"""``distroml-run`` under ``srun``, and in place of torchrun. ``tests/deployments/slurm`` has a real Slurm."""
