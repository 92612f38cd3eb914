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
    """The ``/``-separated path, relative to the bucket or store that was listed."""
    size_bytes: int
    stamp: str = ""
    """A token such as an ETag that changes with the file's contents; empty if the store reports none."""


class Range(NamedTuple):
    """The result of reading a byte range of a file."""

    data: bytes
    file_bytes: int
    """The size of the whole file now."""


class Kind(Enum):
    """The category of a failed bucket request."""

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
    """A clause for error messages that says what went wrong and what to do."""
    asked_wait_s: float = 0.0


class Refused(Exception):
    """A request failed permanently, or ran out of retries."""

    def __init__(self, failure: Failure, attempts: int = 1) -> None:
        super().__init__(failure.detail)
        self.failure, self.attempts = failure, attempts

    @property
    def attempts_note(self) -> str:
        """A sentence such as ``Tried 3 times.`` to append to an error message; empty after a single attempt."""
        return f" Tried {self.attempts} times." if self.attempts > 1 else ""


class ObjectStore(Protocol):
    """One bucket or container. Methods block, are thread-safe, and work after a fork.

    They raise ``Refused`` if a request fails, and ``StoreError`` if the setup is unusable, such as a missing library.
    """

    def list(self, prefix: str) -> Iterator[Listed]:
        """Yield the objects under ``prefix``, which is empty or ends with a slash, in any order."""
        ...

    def stat(self, key: str) -> Listed | None:
        """Return an object's size and version token, or None if it does not exist."""
        ...

    def read(self, key: str, offset: int, length: int) -> Range | None:
        """Read up to ``length`` bytes from ``offset``, or return None if the object does not exist."""
        ...

    def put(self, key: str, data: bytes) -> None:
        """Create or replace an object atomically."""
        ...
