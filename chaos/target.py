"""The cluster interface that the workload and the observers depend on."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Protocol

from chaos.records import Record


class Node(Protocol):
    """One node under test."""

    @property
    def name(self) -> str: ...
    @property
    def url(self) -> str:
        """The base URL of the node's API."""
        ...

    @property
    def pid(self) -> int | None:
        """The agent's pid, or None if it is not running."""
        ...


class History(Protocol):
    """A sink for history records."""

    def write(self, record: Record) -> None: ...


class Target(Protocol):
    """The cluster under test."""

    @property
    def nodes(self) -> Mapping[str, Node]: ...
    @property
    def folder(self) -> Path:
        """The run directory, which all nodes can access."""
        ...

    @property
    def history(self) -> History: ...
    @property
    def stores(self) -> Mapping[str, str]:
        """URLs of the checkpoint stores that all nodes see, by their kind (``specs.FILE``, ``specs.OBJECTS``)."""
        ...

    def clock(self) -> float:
        """Return the monotonic seconds since the run started."""
        ...
