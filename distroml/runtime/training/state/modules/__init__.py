"""A model's state: tensors, names, training modes and meta parameters."""
