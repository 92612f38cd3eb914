"""The blobs on this node's disk."""
