"""The node agent, which starts, monitors and stops this node's worker processes.

``supervisor`` reconciles the local workers with the replicated state. Cluster-wide decisions belong in ``coordinator``,
and code that runs inside a worker process belongs in ``worker``.
"""
