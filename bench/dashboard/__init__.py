"""The dashboard in Chromium, at a node with many jobs, hosts, metrics and log lines."""
