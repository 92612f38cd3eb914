"""Tracking of free GPUs and their assignment to ranks. Pure; ``scheduling`` chooses the nodes."""
