"""``distroml resubmit``: a script again, with the files that it had."""


def resubmit() -> int:
    """Submit a script again with its files."""
    raise NotImplementedError
