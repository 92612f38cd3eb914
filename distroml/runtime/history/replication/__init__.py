"""Copies each node's history to the other nodes."""
