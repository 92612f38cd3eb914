"""The layers that a request passes between the socket and its handler. Access control is in ``auth``."""
