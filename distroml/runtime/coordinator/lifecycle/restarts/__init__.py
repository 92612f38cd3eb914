"""Whether a failed generation restarts: ``moments`` tells how far its ranks had come, and ``refusals`` decides."""
