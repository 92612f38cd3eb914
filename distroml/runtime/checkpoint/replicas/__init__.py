"""Replication of the ``local`` store: each checkpoint file is kept on the disks of several nodes.

``storage.peers.placement`` decides (purely) where copies belong, ``wire`` defines the messages, ``exchange``
carries them. ``fetching`` downloads one verified file to this node; ``replication`` has others fetch what
was written here, before the commit; ``gathering`` gathers a checkpoint for a restore; ``repair``
replaces lost copies, on the leader. ``cluster_store`` shows all of it as one checkpoint store.
"""
