"""Starts an adapter's worker in its job's own software stack (Python environment or container image).

The node's forkserver forks a *starter*, which builds the stack and has that stack's forkserver fork the worker. Code of the stack
thus runs only below a process that is already confined, and never in the agent or in the node's forkserver.

The starter waits for the worker and exits with the same status, so kills, exits and agent restarts work as for any
other worker. Workers inherit the mounts and cgroups of the starter that launched their forkserver. Jobs therefore share
one only if they run as the node's user. With an image or ``--project-users`` it belongs to one run, and with a memory
or CPU limit to one worker.
"""
