"""Object stores: one mechanism for buckets (``objects``), and the checkpoint stores on top of it (``interface``, ``opening``)."""
