"""Optional node features: accounts, the archive, isolation, trackers, tracing and log formats."""
