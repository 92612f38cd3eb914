"""Deterministic sample orders, dataset mixing, and the placement of files on hosts. No I/O."""
