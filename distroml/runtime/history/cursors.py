"""Cursors: a reader's position in a job's history, encoded as a token that is valid on any node.

A ``Position`` records for each stream which record comes next; its token is opaque to clients and
means the same at every node, since sequence numbers do. Size is bounded: the oldest generations are
*folded* (only a number remains) once they are read to the end, and by force beyond
``MAX_POSITIONS`` streams. Late records of a folded generation, from a node that was unavailable, are not
delivered to that reader.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE, InvalidRequest
from distroml.runtime.history.records import KINDS, MAX_GENERATION, MAX_RANK, Id, Kind, StreamKey

MAX_TOKEN_CHARACTERS = 32 * 1024
"""The token length limit. A job with 16 ranks needs under 1 KiB; only hundreds of ranks come close."""
MAX_POSITIONS = 1024
"""The number of stream positions in a token above which the oldest generations are treated as fully read."""
KEPT_GENERATIONS = 4
"""The number of recent generations whose stream positions stay in a token even when they are fully read."""
VERSION = 1

_Seq = Annotated[int, Meta(ge=0, le=2**62)]
_Generation = Annotated[
    tuple[dict[Annotated[int, Meta(ge=0, le=MAX_RANK)], _Seq], ...],
    Meta(min_length=len(KINDS), max_length=len(KINDS)),
]
"""Next sequence numbers of one generation: rank → number, for each kind in the order of ``KINDS``."""
_PLACE_OF_KIND = {kind: index for index, kind in enumerate(KINDS)}


class _Run(Struct, frozen=True, array_like=True):
    run_id: Id
    floor: Annotated[int, Meta(ge=0, le=MAX_GENERATION + 1)]
    generations: tuple[tuple[Annotated[int, Meta(ge=0, le=MAX_GENERATION)], _Generation], ...]


class _Token(Struct, frozen=True, array_like=True):
    version: int
    job_id: Id
    runs: tuple[_Run, ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = MsgpackDecoder(_Token)


@dataclass(slots=True)
class RunPosition:
    """The part of a position that belongs to one run."""

    floor: int = 0
    """The oldest generation that is still read. Earlier ones are treated as fully read."""
    generations: dict[int, tuple[dict[int, int], ...]] = field(default_factory=dict)
    """The next sequence numbers by generation, in the token's layout since each record needs a token."""

    def fold(self, oldest: int) -> int:
        """Mark the oldest generation as fully read, and return the number of streams it listed."""
        self.floor = max(self.floor, oldest + 1)
        return sum(map(len, self.generations.pop(oldest)))


@dataclass(slots=True)
class Position:
    """A reader's next sequence number in each stream of a job. Unlisted streams start at 0."""

    job_id: str
    runs: dict[str, RunPosition] = field(default_factory=dict)
    _has_new_generation: bool = field(default=True, init=False, compare=False)
    """Whether a generation was added since ``fold`` last ran."""

    @classmethod
    def at(cls, job_id: str, next_seqs: Mapping[StreamKey, int]) -> Position:
        """Create a position from the next sequence number of each stream."""
        position = cls(job_id)
        for key, next_seq in next_seqs.items():
            position._set(key, next_seq)
        return position

    def wanted(self, key: StreamKey) -> int | None:
        """Return the next sequence number to read from a stream, or None if its generation is marked as fully read."""
        run = self.runs.get(key.run_id)
        if run is None:
            return 0
        if key.generation < run.floor:
            return None
        generation = run.generations.get(key.generation)
        return generation[_PLACE_OF_KIND[key.kind]].get(key.rank, 0) if generation else 0

    def advance(self, key: StreamKey, next_seq: int) -> None:
        """Record that all of a stream's records before ``next_seq`` were delivered."""
        wanted = self.wanted(key)
        if wanted is not None and next_seq > wanted:
            self._set(key, next_seq)

    def _set(self, key: StreamKey, next_seq: int) -> None:
        generations = self.runs.setdefault(key.run_id, RunPosition()).generations
        if key.generation not in generations:
            generations[key.generation] = tuple({} for _ in KINDS)
            self._has_new_generation = True
        generations[key.generation][_PLACE_OF_KIND[key.kind]][key.rank] = next_seq

    def listed(self) -> dict[StreamKey, int]:
        """Return the next sequence number of each stream that this position tracks individually."""
        return {
            StreamKey(self.job_id, run_id, number, rank, kind): seq
            for run_id, run in self.runs.items()
            for number, generation in run.generations.items()
            for kind, of_kind in zip(KINDS, generation, strict=True)
            for rank, seq in of_kind.items()
        }

    def streams(self) -> int:
        """Return the number of streams listed."""
        return sum(
            len(of_kind)
            for run in self.runs.values()
            for generation in run.generations.values()
            for of_kind in generation
        )

    def foldable(self) -> bool:
        """Return whether ``fold`` could shrink this position. The negative case is cheap."""
        held = [len(run.generations) for run in self.runs.values()]
        has_old = self._has_new_generation and max(held, default=0) > KEPT_GENERATIONS
        return has_old or (sum(held) > 1 and self.streams() > MAX_POSITIONS)

    def fold(self, heads: Mapping[StreamKey, int], kinds: Collection[Kind] = KINDS) -> None:
        """Shrink the token by marking old generations as fully read, and dropping their stream positions.

        A generation qualifies once its streams of ``kinds`` were read up to ``heads`` (their ends). Beyond
        ``MAX_POSITIONS`` streams, the oldest generations are dropped even if unread.
        """
        self._has_new_generation = False
        unread = {
            (key.run_id, key.generation)
            for key, head in heads.items()
            if key.kind in kinds and (self.wanted(key) or 0) < head
        }
        for run_id, run in self.runs.items():
            for generation in sorted(run.generations)[: -KEPT_GENERATIONS or None]:
                if (run_id, generation) in unread:
                    break
                run.fold(generation)
        self._enforce_limit()

    def _enforce_limit(self) -> None:
        excess = self.streams() - MAX_POSITIONS
        oldest_first = sorted(
            (generation, run_id)
            for run_id, run in self.runs.items()
            for generation in run.generations
        )
        for generation, run_id in oldest_first[:-1]:
            if excess <= 0:
                return
            excess -= self.runs[run_id].fold(generation)

    def token(self) -> str:
        """Encode the position as an opaque, unpadded base64url token for use in query strings."""
        runs = [
            (run_id, run.floor, sorted(run.generations.items()))
            for run_id, run in sorted(self.runs.items())
        ]
        encoded = _encoder.encode((VERSION, self.job_id, runs))
        return base64.urlsafe_b64encode(encoded).decode().rstrip("=")


def parse_token(token: str, job_id: str) -> Position:
    """Parse a cursor token created by ``Position.token``.

    Raises:
        InvalidRequest: the token is malformed or belongs to another job.
    """
    try:
        if len(token) > MAX_TOKEN_CHARACTERS:
            raise ValueError("too long")
        raw = base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True)
        decoded = _decoder.decode(raw)
    except UNDECODABLE:
        raise InvalidRequest(
            "cursor is not one that this API gave out; leave it out to start from the beginning.",
            field="cursor",
        ) from None
    if decoded.version != VERSION or decoded.job_id != job_id:
        raise InvalidRequest(
            f"cursor belongs to job {decoded.job_id} (version {decoded.version}), not to {job_id}; "
            "leave it out to start from the beginning.",
            field="cursor",
        )
    runs = {run.run_id: RunPosition(run.floor, dict(run.generations)) for run in decoded.runs}
    return Position(job_id, runs)
