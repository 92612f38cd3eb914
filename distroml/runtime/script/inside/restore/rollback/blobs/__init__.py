"""Turns a rank's training state into blobs, and back: ``tensors`` for models and optimizers, ``objects`` for the rest of a script."""
