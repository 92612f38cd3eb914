"""The commands of ``distroml``, one module for each noun. ``cli.main`` imports only the one that is called."""
