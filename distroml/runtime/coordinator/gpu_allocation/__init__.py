"""Which GPUs are free, and which of them each rank gets. Pure; ``scheduling`` decides on the nodes."""
