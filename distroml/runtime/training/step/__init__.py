"""One training step on one rank. Start with ``attempt.py``, which runs it from top to bottom."""
