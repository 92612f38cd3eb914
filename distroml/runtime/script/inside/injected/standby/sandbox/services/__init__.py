"""Keeps a script in the sandbox from reaching services and other programs."""
