"""A node's implementations of the interfaces in ``http.services``."""
