"""The chunk cache on disk, and the client through which a job's processes reach their node's cache."""
