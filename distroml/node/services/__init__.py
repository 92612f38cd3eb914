"""What the HTTP layer gets from a node: the implementations of ``http.services``."""
