"""A host's disks: limits on their space, a reserve of it, and the identity of files."""
