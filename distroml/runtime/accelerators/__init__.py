"""GPU discovery, health checks and vendor differences, without importing torch."""
