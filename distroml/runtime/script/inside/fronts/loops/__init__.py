"""The functions with which a script marks its own training loop, so that it resumes from a memory snapshot."""
