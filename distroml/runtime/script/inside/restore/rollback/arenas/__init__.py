"""The in-memory files that hold snapshots, and how scripts and workers hand them over. Nothing here needs torch."""
