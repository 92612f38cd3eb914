"""Slow ranks: who keeps the others waiting, and whether its host or its data is the cause."""
