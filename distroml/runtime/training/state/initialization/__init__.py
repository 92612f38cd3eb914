"""Initial weights: from code, the meta device or a file, and the copies that are derived from them."""
