"""Commit, retention and garbage collection of checkpoints, and of the states that scripts keep."""
