"""Adapters for frameworks other than plain PyTorch. Each framework is imported only by a job that names it."""
