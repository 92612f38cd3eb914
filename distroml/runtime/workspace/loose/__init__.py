"""Finds, records and replicates loose files: files left on a node's disks that no commit or checkpoint covers.

A record's id is a hash of the node, the path and the files' metadata. Recording is therefore idempotent. Files written
later get another id, so an earlier copy is never taken to include them, and discarding an earlier record never deletes
them.

A host that has reported no files is not necessarily empty. A pool terminates a drained host only after a scan that
began once its last worker had exited, and only when the current leader has seen all its data on nodes that will remain
(``node.features.autoscaling``). A dead host is not terminated while it might have a file that is missing everywhere
else.
"""
