"""Replication of the ``local`` store, which keeps each checkpoint file on the disks of several nodes.

- ``storage.peers.placement`` decides which nodes hold a file.
- ``wire`` defines the messages, and ``exchange`` sends and receives them.
- ``fetching`` downloads and verifies one file.
- ``replication`` has peers fetch a locally written file before the commit.
- ``gathering`` downloads a whole checkpoint for a restore.
- ``repair`` runs on the leader and replaces lost copies.
- ``cluster_store`` presents the files of all nodes as one checkpoint store.

Receivers pull a few blocks at a time, which gives backpressure and lets other messages pass. No node sees all disks, so
later generations put their number into file names. The locations of files are not in the log: the leader surveys the
nodes, so a change of leader loses nothing.
"""
