"""``local_sgd`` and ``diloco``: workers train on their own, and average at intervals."""
