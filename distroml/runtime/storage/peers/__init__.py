"""Replication between nodes, shared by checkpoints and blobs: RPC, placement, download and repair."""
