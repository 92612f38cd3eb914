"""The evidence for two warnings: a loss or weights that are not finite, and a rank that keeps the others waiting.

Nothing here changes a result or waits for a GPU during training. ``watch`` connects the other modules to torch.
"""
