"""Which slots are missing or idle, and how the leader has pools grow and shrink by that."""
