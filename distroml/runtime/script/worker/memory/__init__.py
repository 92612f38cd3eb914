"""Holding a node's memory snapshots while its scripts restart, and writing them to a state directory."""
