"""Serialization of tensors and nested Python values."""
