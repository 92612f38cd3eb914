"""Who sent a request (tokens, browser sessions, identity providers), and what they may do and see."""
