"""Whether a node's GPUs work: what errors, probes and the driver say of them."""
