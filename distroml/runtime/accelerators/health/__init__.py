"""GPU health checks based on error messages, active probes and driver readings."""
