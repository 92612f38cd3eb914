"""Base classes of the commands."""

from __future__ import annotations

from msgspec import Struct

from distroml.model.accounts import Actor


class Command(Struct, frozen=True, gc=False, tag=True, kw_only=True):
    """Base class of all commands. The class name is the tag in the serialized union."""


class Requested(Command, frozen=True, gc=False, kw_only=True):
    """Base class of the commands that a client can request."""

    by: Actor | None = None
    """The requester, for the audit trail, or None if a node made the decision."""


class Write(Requested, frozen=True, gc=False, kw_only=True):
    """Base class of client commands that carry an ``Idempotency-Key`` and a digest of their request."""

    key: str | None = None
    request_sha256: str = ""
