"""Which sample is seen when, and by whom: orders of samples, mixes, and placement. Pure."""
