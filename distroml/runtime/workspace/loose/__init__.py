"""Finds, records and replicates loose files: files left on a node's disks that no commit or checkpoint covers."""
