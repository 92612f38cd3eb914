"""Keeps consistent versions of a working directory, and has them replicated."""
