"""Deployment: clusters over ssh, on Slurm and on Kubernetes, cloud hosts, and installing torch."""
