"""What each node does for training: it starts worker processes, stays connected to them, and ends
them.

``supervisor`` keeps this node's workers in line with the log. What the cluster should do is decided
in ``coordinator``, what happens in a worker's process belongs to ``worker``.
"""
