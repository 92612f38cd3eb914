"""A job and its run: status, generations, incidents, checkpoints and events."""
