"""The Python API that runs in users' own processes: job submission, datasets and external workers.

This package does not need torch.
"""
