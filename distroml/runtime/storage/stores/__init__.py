"""Checkpoint stores (``interface``, ``opening``) and the bucket clients beneath them (``objects``)."""
