"""Benchmark of in-place recovery for an unmodified Hugging Face Trainer script: recovery time and step overhead."""
