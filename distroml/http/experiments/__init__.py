"""Runs as experiments: their parameters, searching among them, and comparing them. Pure; ``routes.experiments`` reads for it."""
