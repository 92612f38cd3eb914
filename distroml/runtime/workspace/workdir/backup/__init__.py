"""Takes consistent snapshots of a working directory and has them replicated."""
