"""Whether a failed generation restarts: ``moments`` tells how far its ranks had come, and ``refusals`` decides.

``exchanges`` chooses the host in whose place a spare is tried, and ``early`` whether to end a hang before any timeout.
"""
