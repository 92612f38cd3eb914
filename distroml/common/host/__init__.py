"""Interfaces to the host or container in which a node runs.

They cover resource limits (CPUs, memory, open files), process trees, confinement (users, mount namespaces, control
groups), disks, memory hints that speed up new processes, and the Slurm allocation that the host may belong to.
"""
