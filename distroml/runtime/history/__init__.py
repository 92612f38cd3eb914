"""What a node keeps of metrics and logs, and how any node answers for all.

``records`` (keys, encoding) → ``segments``, ``storage.downsampling``, ``streams``, ``jobs``, ``writeback``, ``limits`` (on disk) →
``store.HistoryStore`` → ``subscriptions``, ``cursors``, ``following`` (live), ``series``, ``queries`` (questions),
``sync``, ``replication.service`` (between nodes).

What the cluster must agree on belongs to ``consensus``, a run's weights to ``checkpoint``.
"""
