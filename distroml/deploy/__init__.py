"""Starts clusters over ssh, within a Slurm allocation and on Kubernetes, starts hosts in clouds, and installs their torch."""
