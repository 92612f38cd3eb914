"""What a step changes beside weights and optimizers: buffers, attributes of layers, attributes of the adapter.

The values cannot tell a count of calls from a count of tokens, or a sum from a mean. The code that changes them can, so it is read
once (``reading``), and gives each a rule (``rules``). Nothing is traced: kernels, compiled code and speed stay as they are.
"""
