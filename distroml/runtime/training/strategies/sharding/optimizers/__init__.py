"""Runs the user's optimizer on sharded parameters, and checks that it can."""
