"""What runs in users' own processes and talks to a cluster: submitting jobs, datasets, and external workers. It needs no torch."""
