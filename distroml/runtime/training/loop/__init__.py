"""The training loop, the ``Strategy`` interface that it drives, and what happens between steps."""
