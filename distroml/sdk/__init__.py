"""The Python API that runs in users' own processes: job submission, datasets and external workers. It does not need
torch.
"""
