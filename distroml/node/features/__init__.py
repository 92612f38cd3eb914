"""What settings turn on: accounts, the archive, isolation, trackers, traces and log formats."""
