"""Finds, serializes and seeds values: tensors, nested Python values, variables and random generators.

Scripts use this package too, so it knows nothing of adapters.
"""
