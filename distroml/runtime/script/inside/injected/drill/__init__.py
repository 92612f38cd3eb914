"""The in-rank part of ``distroml drill``."""
