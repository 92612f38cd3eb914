"""A script's processes: their environment, start, standby process and termination."""
