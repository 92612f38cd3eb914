"""A worker's observation of its script: steps, metrics, resumption and the cause of a failure."""
