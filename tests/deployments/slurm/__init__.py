"""``distroml slurm`` and ``srun distroml-run`` under a real Slurm."""
