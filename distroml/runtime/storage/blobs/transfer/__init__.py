"""Fetches blobs from other nodes and stores, and repairs lost replicas."""
