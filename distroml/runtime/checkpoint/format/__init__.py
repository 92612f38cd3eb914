"""The stored form of a checkpoint: its manifest, shard files and compression."""
