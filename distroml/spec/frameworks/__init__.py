"""What a job of a framework other than plain PyTorch may ask for."""
