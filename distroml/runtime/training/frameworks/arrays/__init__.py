"""Shared support for running JAX and Keras models on the runtime's gradient exchange, checkpoints and data.

Torch owns the memory. The user writes an ``ArrayAdapter``, the framework's ``Engine`` computes with NumPy views of that memory,
and the ``Bridge`` presents both to the step loop as one ``FrameworkAdapter``. Neither user nor engine sees torch.
"""
