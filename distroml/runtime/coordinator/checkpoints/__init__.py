"""When checkpoints are committed, retained and deleted."""
