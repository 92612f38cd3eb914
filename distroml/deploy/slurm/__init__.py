"""A cluster within a Slurm allocation: what ``distroml slurm`` does.

The nodes' data directories are on a shared file system, and their names do not depend on hosts. So each allocation
restarts the same cluster at new addresses, and its jobs resume as after any restart.
"""
