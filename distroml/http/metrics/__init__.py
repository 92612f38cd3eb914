"""The Prometheus metrics that a node exports."""
