"""The script's side of carrying the caches of ``torch.compile`` to other hosts. ``worker.compiled`` is the other side."""
