"""Raft: ``core`` is one node without I/O, and ``driver`` runs it in the event loop."""
