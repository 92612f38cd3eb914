"""Fetches chunks from the caches of other nodes."""
