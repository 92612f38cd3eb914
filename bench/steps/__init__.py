"""Benchmarks of a script's own loop that resumes from memory, compared with torchrun."""
