"""Validates and logs inferred merge rules, and merges values that are too large or irregular to pack."""
