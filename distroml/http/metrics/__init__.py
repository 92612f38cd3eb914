"""What a node reports to Prometheus."""
