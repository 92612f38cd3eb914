"""What runs in a process that others have started (Slurm, Kubernetes, torchrun). Nothing here imports torch."""
