"""Dataset queries: how column selection, casts and filters affect samples and their fields. No I/O."""
