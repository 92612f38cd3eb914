"""A node's GPUs, without torch: what differs between vendors, which GPUs there are, and whether they work."""
