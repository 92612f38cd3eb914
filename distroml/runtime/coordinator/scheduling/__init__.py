"""Which jobs get slots, and on which nodes. Pure."""
