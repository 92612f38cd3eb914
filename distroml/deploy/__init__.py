"""Starts clusters over ssh, within a Slurm allocation and on Kubernetes, and installs their torch."""
