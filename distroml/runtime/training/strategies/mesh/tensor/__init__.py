"""Tensor parallelism: which layers are sliced, and how they compute."""
