"""From an index to samples and batches, with read-ahead in the order of need."""
