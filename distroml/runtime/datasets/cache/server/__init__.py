"""What a node keeps of datasets for its workers: the cache, the socket that serves it, and chunks from other nodes."""
