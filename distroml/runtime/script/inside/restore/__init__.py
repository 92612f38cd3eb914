"""The two ways to restore a training state. ``replay`` loses no step but needs a whole replica; ``rollback`` serves shards."""
