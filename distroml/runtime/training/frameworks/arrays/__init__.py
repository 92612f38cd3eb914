"""What JAX and Keras share: a model of another framework on the runtime's exchange, checkpoints and data order.

Torch owns the memory. The user writes an ``ArrayAdapter``, the framework's ``Engine`` computes with NumPy views of that memory,
and the ``Bridge`` presents both to the step loop as one ``FrameworkAdapter``. Neither user nor engine sees torch.
"""
