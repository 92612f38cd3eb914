"""Utilities that do not depend on jobs or clusters: text, the host, files and caches."""
