"""Training on the nodes of a cluster.

``coordinator`` decides on the leader, ``agent`` carries that out on every node, and ``control`` is its protocol with
each ``worker`` process. A worker computes ``training`` or runs a ``script``, in a ``workspace``, on ``datasets``.
``checkpoint`` and ``history`` keep the results. What the cluster agrees on belongs to ``consensus``.
"""
