"""Authenticated connections between nodes, and the frames that they carry."""
