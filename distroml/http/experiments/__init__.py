"""Searching, grouping and comparing runs by parameters and metrics. The routes do all I/O for this package."""
