"""Runs as experiments: their parameters, searching among them, and comparing them. Pure; the routes read for it."""
