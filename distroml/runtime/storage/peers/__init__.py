"""What checkpoints and blobs share when they are replicated between nodes."""
