"""What a worker observes of its script: steps, metrics, resumption and the cause of a failure."""
