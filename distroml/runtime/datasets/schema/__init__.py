"""The fields of a dataset, their types, and its class labels."""
