"""Consensus: one replicated log for the whole cluster, on every node, with no special node.

``raft`` orders entries, over ``transport``. A ``proposer`` gets a command into the log; ``machine`` and its
``handlers`` apply it to the ``state``, of which each node has a ``replica``.
"""
