"""What the leader and a provider's command tell each other, as JSON on its standard input and output.

Providers that others wrote rely on it: fields may be added, and none changes its meaning.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

VERSION: Final = 1
MAX_HOSTS_PER_CALL: Final = 32

Action = Literal["create", "terminate", "list"]


class PoolShape(Struct, frozen=True, kw_only=True):
    """What each host of a pool is to have."""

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
    """A provider's input. The same call may come again, also while the first one runs."""

    version: int = VERSION
    action: Action
    cluster_id: str
    pool: PoolShape
    hosts: tuple[HostRequest, ...] = ()


class HostAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What has become of one host."""

    name: str
    state: Literal["exists", "no_capacity", "failed", "gone"]
    id: str = ""
    """The provider's own, for people to read."""
    message: str = ""


class Answer(Struct, frozen=True, kw_only=True):
    """A provider's output. The outcome for a host that it leaves out is unknown."""

    hosts: tuple[HostAnswer, ...]
