"""Steps that are computed more than once: a sample of all, and those that are not finite."""
