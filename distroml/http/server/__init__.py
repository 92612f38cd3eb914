"""The way of a request from the socket to its handler. Who may ask is decided in ``auth``."""
