"""Helpers that know nothing of jobs or clusters: text, the host, files and caches."""
