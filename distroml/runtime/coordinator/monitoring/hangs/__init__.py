"""Hang detection. ``deadlines`` limits the time without progress, and ``pauses`` the time for which all ranks wait."""
