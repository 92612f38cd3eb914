"""The stacks that rank 0 of the undisturbed run records (``runtime.script.inside.injected.drill.rounds``)."""

from __future__ import annotations

from msgspec import Struct


class Frame(Struct, frozen=True, kw_only=True):
    """A running function or module."""

    file: str
    """The path, which is relative if the file is in the job's working directory."""
    module: str
    """The name by which it was imported, if it was."""
    line: int
    package: str
    is_library: bool
    loops: tuple[int, ...]
    """The lines of the ``for`` and ``while`` statements whose bodies are running, outermost first."""
    values: dict[str, int | str]
    """The variables that their headers name: a whole number, or a text that differs between different objects."""
    lengths: dict[str, int]
    """The lengths of those that are plain containers."""
    iterators: dict[str, int | str]
    """The variables and attributes that hold iterators, with texts like those of ``values``."""
    passes: tuple[str, ...]
    """The names among the ``iterators`` that hold a pass over a ``DataLoader``."""
    owners: dict[str, tuple[str, str]]
    """The file and the module with the class of each object whose attribute is among them."""


class Stack(Struct, frozen=True, kw_only=True):
    """The frames at one moment, outermost first and without those of Python and torch."""

    optimizer: int | None
    """A key of the optimizer that has just made an update, or None if one is being made."""
    step: int
    frames: list[Frame]
