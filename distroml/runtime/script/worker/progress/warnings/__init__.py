"""One rank's evidence for the warnings about scripts, which the coordinator compares among ranks."""
