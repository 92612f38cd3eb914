"""Replication of the ``local`` store, which keeps each checkpoint file on the disks of several nodes.

- ``storage.peers.placement`` decides which nodes hold a file.
- ``wire`` defines the messages, and ``exchange`` sends and receives them.
- ``fetching`` downloads and verifies one file.
- ``replication`` has peers fetch a locally written file before the commit.
- ``gathering`` downloads a whole checkpoint for a restore.
- ``repair`` runs on the leader and replaces lost copies.
- ``cluster_store`` presents the files of all nodes as one checkpoint store.
"""
