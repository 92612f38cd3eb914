"""The process of ``distroml replay``: a job's own step loop on one rank, without a node, and what watches it."""
