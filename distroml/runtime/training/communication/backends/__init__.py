"""Transports between ranks: Gloo, NCCL and shared memory."""
