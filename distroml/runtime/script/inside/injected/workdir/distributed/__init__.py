"""Saves of ``torch.distributed.checkpoint``: their calls, those that still run, and their assembly from several nodes."""
