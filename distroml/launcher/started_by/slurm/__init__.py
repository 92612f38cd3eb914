"""``srun distroml-run``: Slurm's step supplies the options that the command line leaves out.

``step`` reads Slurm's variables, ``plan`` decides what follows from them, and ``task`` carries that out.
"""
