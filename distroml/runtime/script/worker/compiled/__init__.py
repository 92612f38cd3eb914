"""Carries the caches of ``torch.compile`` to the hosts that take over ranks. ``injected.compiled`` is the script's side."""
