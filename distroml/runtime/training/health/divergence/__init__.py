"""Spikes of the loss, and the batches that a run leaves out."""
