"""Saves a training state as a checkpoint, and restores it. ``runtime.checkpoint`` writes the files."""
