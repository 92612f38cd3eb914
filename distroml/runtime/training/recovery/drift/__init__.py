"""Aligns the copies of a state that drift apart on ranks that round differently."""
