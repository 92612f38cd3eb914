"""Helpers for ``weights_file`` that map a file's tensors onto a model with different names or structure."""
