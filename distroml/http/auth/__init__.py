"""Who sent a request: tokens, browser sessions and identity providers. What they may do is decided elsewhere."""
