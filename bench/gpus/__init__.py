"""``bench gpus``: what a recovery does on hollow GPUs, and what that would cost on real ones."""
