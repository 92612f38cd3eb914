"""How the folders and files of a start differ from those of the start whose state it continues from."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple


class Places(NamedTuple):
    """The differences between two starts that concern files. All paths are absolute, with their links resolved."""

    moved: Mapping[str, str] = MappingProxyType({})
    """The earlier start's working directory and script folder, each with this start's, if the project was moved or copied."""
    left: frozenset[str] = frozenset()
    """The paths that the earlier start's values named, and for which this start has others. They are not this start's."""
    named: frozenset[str] = frozenset()
    """The paths that this start has in their place. They stand for no earlier ones."""
    is_changed: bool = False
    """Whether the user has changed code, arguments, configuration or data, so that what the setup writes is news."""
    is_branch: bool = False
    """Whether the state is a copy from another state directory, whose run keeps all that it has written."""
