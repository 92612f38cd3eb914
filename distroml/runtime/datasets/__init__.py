"""Datasets in files: their formats, their index, the stores that they lie in, and reading them.

A library without cluster or torch, used by workers, nodes and people's own processes alike. The order of samples is
arithmetic and belongs to ``order``; what a node keeps for its workers to ``cache.server``.
"""
