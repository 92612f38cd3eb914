"""Starts an adapter's worker in its job's own software stack (Python environment or container image).

The node's forkserver forks a *starter*, which builds the stack and has that stack's forkserver fork the worker. Code of the stack
thus runs only below a process that is already confined, and never in the agent or in the node's forkserver.
"""
