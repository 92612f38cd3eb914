"""Benchmark of ``distroml.steps`` on a pretrained model under FSDP2, compared with torchrun and ``async_save``."""
