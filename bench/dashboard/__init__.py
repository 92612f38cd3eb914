"""Benchmark of the dashboard in Chromium, against a node with many jobs, hosts, metrics and log lines."""
