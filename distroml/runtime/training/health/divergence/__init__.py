"""Detects loss spikes, and skips the batches that cause them."""
