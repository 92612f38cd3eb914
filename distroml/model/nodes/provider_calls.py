"""The JSON protocol between the leader and a provider's command, over standard input and output.

Third-party providers rely on it: fields may be added, but none may change its meaning.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

VERSION: Final = 1
MAX_HOSTS_PER_CALL: Final = 32

Action = Literal["create", "terminate", "list"]


class PoolShape(Struct, frozen=True, kw_only=True):
    """The resources and labels that each host of a pool must have."""

    name: str
    slots: int
    gpus: int = 0
    gpu_model: str = ""
    labels: dict[str, str] = {}


class HostRequest(Struct, frozen=True, kw_only=True):
    """A host to create or terminate. Its name is never used for another one."""

    name: str
    environment: dict[str, str] = {}
    """The variables with which its ``distroml-node`` is to start."""


class Call(Struct, frozen=True, kw_only=True):
    """A request to a provider. The same request may be repeated, even while the first is still running."""

    version: int = VERSION
    action: Action
    cluster_id: str
    pool: PoolShape
    hosts: tuple[HostRequest, ...] = ()


class HostAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A provider's report on one host."""

    name: str
    state: Literal["exists", "no_capacity", "failed", "gone"]
    id: str = ""
    """The provider's own id of the host, for display."""
    message: str = ""


class Answer(Struct, frozen=True, kw_only=True):
    """A provider's response. The outcome for an omitted host is unknown."""

    hosts: tuple[HostAnswer, ...]
