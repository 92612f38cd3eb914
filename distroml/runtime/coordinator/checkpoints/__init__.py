"""Commit, retention and garbage collection of checkpoints."""
