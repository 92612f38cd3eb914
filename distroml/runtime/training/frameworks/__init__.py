"""Adapters for frameworks other than plain PyTorch. Each is imported only by a job that names it."""
