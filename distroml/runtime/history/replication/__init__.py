"""Copies each node's history to the nodes that keep all of it."""
