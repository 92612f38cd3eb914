"""The exception hierarchy of DistroML.

Every error names what was wrong, where, and what to do. The tree is mapped once, here, to a problem
type and HTTP status (RFC 9457) for the API, and to an exit code for the command line::

    DistroMLError
    ├── InvalidRequest        400  the request itself cannot be read
    │   ├── BodyTooLarge      413
    │   └── UnsupportedMedia  415
    ├── InvalidSpec           422  a field has a wrong type, name or range
    │   ├── InvalidTree       422  a list of files contains an invalid path, link or size
    │   ├── CodeMissing       422  the cluster does not have the code that a job names: send it
    │   └── NotBuilt          422  understood, but this version cannot do it
    ├── InvalidDataset        422  the files of a dataset cannot be listed, or read as their format
    │   └── DatasetChanged    422  one was replaced or removed after the dataset was registered
    ├── KeyReused             422  an Idempotency-Key came back with another body
    ├── Unauthorized          401  no valid credentials
    ├── PermissionDenied      403  the caller's role does not allow it
    ├── QuotaExceeded         403  the project's quota does not allow it
    ├── NotFound              404
    ├── MethodNotAllowed      405
    ├── Conflict              409  the state of the job does not allow it
    │   ├── WorkerLost        409  a worker of an external group died, left or was restarted
    │   └── WorkerFenced      409  another process has taken this worker's rank
    ├── TooManyRequests       429
    ├── ConfigError                a setting of a node is wrong (exit 2, never over HTTP)
    ├── Unavailable           503  no leader, or the quorum is gone: nothing was done, try again
    │   └── OutcomeUnknown    504  the write may or may not happen: retry with the same key
    ├── StoreError            500  the checkpoint store failed
    │   ├── CorruptCheckpoint 500  bytes do not match their recorded hash
    │   ├── FilesLost         500  no good copy is left of code, or of what a script wrote
    │   ├── FilesAway         503  one may be on nodes that cannot be reached now
    │   └── CheckpointAway    503  its files may be on nodes that cannot be reached now
    ├── DataAway              503  the store of a dataset cannot be reached now
    └── (DistroMLError)       500  a bug in DistroML
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

UNDECODABLE = (ValueError, RecursionError)
"""The exceptions that msgspec raises for invalid input.

``DecodeError`` and ``UnicodeDecodeError`` are both ``ValueError``. Deep nesting under a skipped field exhausts the
stack.
"""


class DistroMLError(Exception):
    """Base class of DistroML's errors, with a human-readable ``detail`` and machine-readable ``extra``.

    Args:
        detail: one or two sentences that state what is wrong, where, and what to do about it.
        field: dotted path of the offending input, such as ``resources.workers``.
        extra: additional members of the problem document. Values must be JSON-serializable.
    """

    slug: ClassVar[str] = "internal-error"
    title: ClassVar[str] = "Internal error"
    status: ClassVar[int] = 500
    exit_code: ClassVar[int] = 70

    def __init__(self, detail: str, *, field: str | None = None, **extra: Any) -> None:
        super().__init__(detail)
        self.detail = detail
        self.field = field
        self.extra = extra


class InvalidRequest(DistroMLError):
    """The request cannot be read: bad JSON, bad query parameter, bad header."""

    slug, title, status, exit_code = "invalid-request", "Invalid request", 400, 2


class BodyTooLarge(InvalidRequest):
    """The request body is larger than this endpoint accepts."""

    slug, title, status = "body-too-large", "Body too large", 413


class UnsupportedMedia(InvalidRequest):
    """The request body has a content type that this endpoint does not accept."""

    slug, title, status = "unsupported-media-type", "Unsupported media type", 415


class InvalidSpec(DistroMLError):
    """A job specification is invalid; ``field`` names the offending field."""

    slug, title, status, exit_code = "invalid-spec", "Invalid job specification", 422, 2


class InvalidTree(InvalidSpec):
    """A list of files contains an invalid path, link or size; ``field`` names the entry."""

    slug, title = "invalid-tree", "Invalid list of files"


class CodeMissing(InvalidSpec):
    """The cluster does not have all of the code that the request refers to; upload it again."""

    slug, title = "code-missing", "Code not uploaded"


class NotBuilt(InvalidSpec):
    """The requested feature is recognized, but not available in this version."""

    slug, title = "not-built", "Not available in this version"


class InvalidDataset(DistroMLError):
    """The files of a dataset cannot be listed, or are not valid in their format."""

    slug, title, status, exit_code = "invalid-dataset", "Invalid dataset", 422, 2


class DatasetChanged(InvalidDataset):
    """A file was replaced or removed after its dataset was registered."""

    slug, title = "dataset-changed", "Dataset changed"


class KeyReused(DistroMLError):
    """An ``Idempotency-Key`` was used before with a different request."""

    slug, title, status, exit_code = "idempotency-key-reused", "Idempotency key reused", 422, 2


class Unauthorized(DistroMLError):
    """No valid credentials were sent."""

    slug, title, status, exit_code = "unauthorized", "Unauthorized", 401, 77


class PermissionDenied(DistroMLError):
    """The credentials are valid, but their role does not allow this."""

    slug, title, status, exit_code = "permission-denied", "Permission denied", 403, 77


class QuotaExceeded(DistroMLError):
    """The request exceeds the project's quota; an administrator can raise the quota."""

    slug, title, status, exit_code = "quota-exceeded", "Quota exceeded", 403, 77


class NotFound(DistroMLError):
    """No such job, checkpoint, node or path."""

    slug, title, status, exit_code = "not-found", "Not found", 404, 3


class MethodNotAllowed(DistroMLError):
    """The path exists, but does not support this HTTP method."""

    slug, title, status, exit_code = "method-not-allowed", "Method not allowed", 405, 2


class Conflict(DistroMLError):
    """The current state does not allow the operation."""

    slug, title, status, exit_code = "conflict", "Conflict", 409, 4


class WorkerLost(Conflict):
    """A worker of the group died, left or was restarted; register again and resume from the newest checkpoint."""

    slug, title = "worker-lost", "Worker lost"


class WorkerFenced(Conflict):
    """Another process has registered for this worker's rank; this worker must exit."""

    slug, title = "worker-fenced", "Worker fenced"


class TooManyRequests(DistroMLError):
    """A limit on requests, streams or stored jobs is reached."""

    slug, title, status, exit_code = "too-many-requests", "Too many requests", 429, 75


class ConfigError(DistroMLError):
    """A flag, variable or TOML entry of a node is wrong."""

    slug, title, status, exit_code = "config-error", "Configuration error", 500, 2


class Unavailable(DistroMLError):
    """No leader can be reached; nothing was done and a retry is safe."""

    slug, title, status, exit_code = "unavailable", "Temporarily unavailable", 503, 5


class OutcomeUnknown(Unavailable):
    """A write was sent but its outcome is not known; retry with the same key."""

    slug, title, status = "outcome-unknown", "Outcome unknown", 504


class StoreError(DistroMLError):
    """A checkpoint store could not read or write."""

    slug, title, status, exit_code = "store-error", "Checkpoint store error", 500, 74


class CorruptCheckpoint(StoreError):
    """Stored bytes do not match the hash recorded when they were written."""

    slug, title = "corrupt-checkpoint", "Corrupt checkpoint"


class CheckpointAway(StoreError):
    """No reachable node has a good copy of a file, but an unreachable one may."""

    slug, title, status = "checkpoint-away", "Checkpoint not reachable", 503


class FilesLost(StoreError):
    """No good copy is left of a job's code, or of a file that its script wrote."""

    slug, title = "files-lost", "Files lost"


class FilesAway(StoreError):
    """No reachable node has a job's code or one of its files, but an unreachable one may."""

    slug, title, status = "files-away", "Files not reachable", 503


class DataAway(DistroMLError):
    """The store of a dataset cannot be reached now; a retry is safe."""

    slug, title, status, exit_code = "data-away", "Data not reachable", 503, 74


def all_kinds(kind: type[DistroMLError] = DistroMLError) -> Iterator[type[DistroMLError]]:
    """Yield ``kind`` and its subclasses defined in this module, parents first.

    Subclasses in other modules are skipped, because they reuse these slugs.
    """
    yield kind
    for below in kind.__subclasses__():
        if below.__module__ == __name__:
            yield from all_kinds(below)
