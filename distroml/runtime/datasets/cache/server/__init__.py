"""The node's dataset service: the chunk cache, the socket that serves it, and fetching from other nodes."""
