"""The columns, casts and filter of a dataset: what they mean for a sample and for its fields. Pure."""
