"""Lets the worker ask this process for the stacks of its threads."""


def install(directory: str) -> None:
    """Called once, as the interpreter starts."""
