"""Renames and hard links between the working directory and the rest of its file system."""


def install() -> None:
    """Called once, as the interpreter starts."""
