"""Where recovery in place meets torch: its process groups and DDP."""
