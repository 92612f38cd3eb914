"""The runtime that executes training jobs on the nodes of a cluster.

``coordinator`` makes decisions on the leader, and ``agent`` applies them on every node. ``control`` is the protocol
between an agent and its ``worker`` processes. A worker runs the ``training`` loop or a user's ``script`` in a
``workspace``, and reads ``datasets``. ``checkpoint`` and ``history`` store the results. Replicated cluster state
belongs in ``consensus``.
"""
