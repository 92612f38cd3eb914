"""The implementation of ``distroml slurm``, which runs a cluster within a Slurm allocation.

The nodes' data directories are on a shared file system, and their names do not depend on hosts. So each allocation
restarts the same cluster at new addresses, and its jobs resume as after any restart.
"""
