"""What commands have in common."""

from __future__ import annotations

from msgspec import Struct

from distroml.model.accounts import Actor


class Command(Struct, frozen=True, gc=False, tag=True, kw_only=True):
    """Base of the union; the tag is the class name."""


class Requested(Command, frozen=True, gc=False, kw_only=True):
    """A command that a client may have asked for."""

    by: Actor | None = None
    """Who asked, for the audit trail; None: a node decided it."""


class Write(Requested, frozen=True, gc=False, kw_only=True):
    """A client's write: carries the ``Idempotency-Key`` and a digest of the request it came with."""

    key: str | None = None
    request_sha256: str = ""
