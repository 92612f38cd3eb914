"""Training on the nodes of a cluster, a folder for each duty.

``coordinator`` decides for all (on the leader), ``agent`` does it (on every node), ``worker`` is a process that trains,
and ``training`` is what it computes. ``checkpoint``, ``replicas`` and ``history`` keep what came of it; ``control`` and
``datasets.order`` are what several of them speak and count in. What the cluster agrees on belongs to ``consensus``.
"""
