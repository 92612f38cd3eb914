"""What differs when ``distroml-run`` is started by Slurm's ``srun``, or by a tool that calls torchrun."""
