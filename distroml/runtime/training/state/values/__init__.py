"""Tensors and nested Python values as bytes, and back."""
