"""Detects which files have changed, and whether a script is in the middle of a save."""
