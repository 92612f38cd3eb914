"""Interfaces to the host or container in which a node runs.

They cover resource limits (CPUs, memory, open files), process trees, confinement (users, mount namespaces, control
groups) and memory hints that speed up new processes.
"""
