"""Exchanges of a whole layer at once: its tensors are packed into one buffer, with a row for each piece."""
