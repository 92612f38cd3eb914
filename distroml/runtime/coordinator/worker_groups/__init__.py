"""What a node does beside the log for workers that others start: their heartbeats, and the expiry of silent ones."""
