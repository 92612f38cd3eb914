"""The programs that run on the hosts: the training scripts, and a mock of ``nvidia-smi``."""
