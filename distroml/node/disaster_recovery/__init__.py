"""Backups, ``--restore`` and ``--revive``."""
