"""Collectives as data: each rank's input, its transport within a generation, and the journal of results."""
