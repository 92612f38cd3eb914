"""The evidence on whether the ranks train one model. ``README.md`` has the design, and ``hooks`` connects it to torch.

Nothing here makes a collective, changes a tensor of the script, or waits for a GPU during training.
"""
