"""Stream cursors: a reader's position in a job's stream, encoded as a string that is valid at every node."""

from __future__ import annotations

import base64

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE, InvalidRequest
from distroml.http.streams.job_events import Position

MAX_CURSOR_CHARACTERS = 24 * 1024


class Cursor(Struct, frozen=True):
    """A reader's position in one job's stream, in both the Raft log and the history of metrics and logs."""

    job_id: str
    position: Position
    history: str | None

    def encode(self) -> str:
        """Return a URL-safe string: the job id and log position in base64, a dot, and the history position."""
        head = msgspec.msgpack.encode((self.job_id, self.position))
        return f"{base64.urlsafe_b64encode(head).rstrip(b'=').decode()}.{self.history or ''}"


def decode_cursor(text: str, job_id: str) -> Cursor:
    """Parse an encoded cursor and check that it belongs to the job.

    Raises:
        InvalidRequest: the cursor is malformed or belongs to another job.
    """
    try:
        if len(text) > MAX_CURSOR_CHARACTERS:
            raise ValueError("too long")
        head, dot, history = text.partition(".")
        raw = base64.b64decode(head + "=" * (-len(head) % 4), altchars=b"-_", validate=True)
        cursor_job_id, position = decode_msgpack(raw, type=tuple[str, Position])
        if not dot or position.index < 0 or position.ordinal < 0:
            raise ValueError("not a place")
    except UNDECODABLE:
        raise InvalidRequest(
            "The cursor is not one that a stream of this API returned.", field="cursor"
        ) from None
    if cursor_job_id != job_id:
        raise InvalidRequest("The cursor belongs to the stream of another job.", field="cursor")
    return Cursor(job_id, position, history or None)
