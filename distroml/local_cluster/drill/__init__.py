"""``distroml drill``: run a user's program on private nodes with and without a kill, and compare the runs."""
