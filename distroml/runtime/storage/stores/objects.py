"""The interface of a bucket, shared by checkpoints and datasets: ``s3.bucket`` and ``fsspec_bucket`` implement it.

A bucket sends requests and classifies their failures. What a key means, and which error a user gets for a failure, is the
policy of the store above it.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple, Protocol

from msgspec import Struct


class Listed(NamedTuple):
    """A file in a store."""

    name: str
    """Relative to the bucket or store that lists it, with ``/`` between its parts."""
    size_bytes: int
    stamp: str = ""
    """Changes whenever its contents do, such as an ETag; empty if the store reports none."""


class Range(NamedTuple):
    """Bytes of a file."""

    data: bytes
    file_bytes: int
    """The size of the whole file now."""


class Kind(Enum):
    """What a failed request means."""

    MISSING = "there is no such object"
    NO_BUCKET = "there is no such bucket"
    TAKEN = "the name is taken"
    UNSATISFIABLE = "the range starts past the end"
    NO_UPLOAD = "the upload is unknown"
    TRANSIENT = "another attempt may succeed"
    CONFLICT = "another writer wrote the same key concurrently"
    CREDENTIALS = "the credentials were refused"
    REQUESTER_PAYS = "the bucket serves only requesters who pay"
    REFUSED = "no attempt would succeed"


class Failure(Struct, frozen=True):
    """One failed request."""

    kind: Kind
    detail: str
    """A clause for people: what went wrong and what to do."""
    asked_wait_s: float = 0.0


class Refused(Exception):
    """A request failed permanently, or ran out of retries."""

    def __init__(self, failure: Failure, attempts: int = 1) -> None:
        super().__init__(failure.detail)
        self.failure, self.attempts = failure, attempts

    @property
    def attempts_note(self) -> str:
        """A sentence to append to a message; empty after a single attempt."""
        return f" Tried {self.attempts} times." if self.attempts > 1 else ""


class ObjectStore(Protocol):
    """One bucket or container. Methods block, are thread-safe, and work after a fork.

    They raise ``Refused`` if a request fails, and ``StoreError`` if the setup is unusable, such as a missing library.
    """

    def list(self, prefix: str) -> Iterator[Listed]:
        """The objects below ``prefix``, which is empty or ends with a slash, in any order."""
        ...

    def stat(self, key: str) -> Listed | None:
        """None if there is no such object."""
        ...

    def read(self, key: str, offset: int, length: int) -> Range | None:
        """``length`` bytes, or fewer at the object's end; None if there is no such object."""
        ...

    def put(self, key: str, data: bytes) -> None:
        """Create or replace an object atomically."""
        ...
