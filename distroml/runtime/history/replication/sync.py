"""The messages of history replication, and the pure decision of what to request from which peer.

Streams have one writer and no holes, so "I have n of S, you have m > n: send me n..m" is the whole
protocol; every message may be lost, duplicated or late. ``service`` sends and receives these,
``plan_pulls`` decides.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE
from distroml.runtime.history.records import MAX_RECORD_BYTES, Id, StreamKey

MAX_BODY_BYTES = 256 * 1024
"""Limit on record bytes per message. One record may exceed it, by at most ``MAX_RECORD_BYTES``."""
MAX_OUTLINES_BYTES = 2 * 1024 * 1024
"""The limit on downsampled summaries of evicted metrics per message. It exceeds the size of any one summary."""
MAX_DIGESTS = 128
MAX_SPANS = 1024
MAX_WANTS = 64
MAX_CHUNKS = 1024

Seq = Annotated[int, Meta(ge=0, le=2**62)]


class Span(Struct, frozen=True, array_like=True):
    """The range of sequence numbers, ``[first, next)``, that a node stores of a stream."""

    key: StreamKey
    first: Seq
    next: Seq


class Want(Struct, frozen=True, array_like=True):
    """A request for one stream's records starting at ``from_seq``."""

    key: StreamKey
    from_seq: Seq
    skip: bool = False
    """Whether to abandon the missing records before ``from_seq``, because no reachable peer has them."""


class Chunk(Struct, frozen=True, array_like=True):
    """Consecutive records of one stream, with the full span that the sender stores."""

    span: Span
    from_seq: Seq
    records: list[Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]]
    before: list[Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]] = []
    """The sender's downsampled summary of the metrics before ``span.first``, sent only if the request skips them."""


class Digests(Struct, frozen=True, array_like=True, tag=1):
    """A digest of the sender's stream heads for each of several jobs."""

    jobs: Annotated[tuple[tuple[Id, bytes], ...], Meta(max_length=MAX_DIGESTS)]


class AskHeads(Struct, frozen=True, array_like=True, tag=2):
    """A request for the heads of all streams of these jobs."""

    jobs: Annotated[tuple[Id, ...], Meta(max_length=MAX_DIGESTS)]
    digests: Annotated[tuple[bytes, ...], Meta(max_length=MAX_DIGESTS)] = ()
    """The sender's digest of each job (optional); no heads are needed for a job whose digest
    matches."""
    number: Seq = 0
    """Request id, echoed in the reply."""


class Heads(Struct, frozen=True, array_like=True, tag=3):
    """The spans that the sender stores of several streams."""

    spans: Annotated[tuple[Span, ...], Meta(max_length=MAX_SPANS)]
    complete: Annotated[tuple[Id, ...], Meta(max_length=MAX_DIGESTS)] = ()
    """Jobs whose heads have now all been sent."""
    number: Seq = 0
    """The id of the request."""


class Pull(Struct, frozen=True, array_like=True, tag=4):
    """A request for records. The response is one ``Records`` message with the same number."""

    number: int
    wants: Annotated[tuple[Want, ...], Meta(max_length=MAX_WANTS)]


class Records(Struct, frozen=True, array_like=True, tag=5):
    """The response to a ``Pull``, or a push of newly written records if ``number`` is 0."""

    number: int
    chunks: Annotated[tuple[Chunk, ...], Meta(max_length=MAX_CHUNKS)]


class AskHeadsOf(Struct, frozen=True, array_like=True, tag=6):
    """A request for the receiver's heads of these streams. It also makes the receiver flush its pending writes."""

    keys: Annotated[tuple[StreamKey, ...], Meta(max_length=MAX_SPANS)]


class Announce(Struct, frozen=True, array_like=True, tag=7):
    """The sender's spans of streams that the receiver has yet to acknowledge with ``Confirm``."""

    spans: Annotated[tuple[Span, ...], Meta(max_length=MAX_SPANS)]
    is_urgent: bool


class Confirm(Struct, frozen=True, array_like=True, tag=8):
    """An acknowledgement that the sender has written, or evicted, all records before these heads."""

    heads: Annotated[tuple[tuple[StreamKey, Seq], ...], Meta(max_length=MAX_SPANS)]
    is_partial: bool
    """Whether the sender skipped some jobs because of its limit on opening them."""


class AskHandedOver(Struct, frozen=True, array_like=True, tag=9):
    """A query whether the voters have all history that the receiver stores."""

    asked_s: float
    """The time of the request, by the sender's clock."""


class HandedOver(Struct, frozen=True, array_like=True, tag=10):
    """The reply to an ``AskHandedOver``."""

    asked_s: float
    is_complete: bool


_FromLevel14 = Announce | Confirm | AskHandedOver | HandedOver
Message = Digests | AskHeads | Heads | Pull | Records | AskHeadsOf | _FromLevel14

Undecodable = UNDECODABLE
"""The exceptions that ``decode`` raises for an invalid message."""

_encoder = msgspec.msgpack.Encoder()
_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a replication message as a frame body."""
    return _encoder.encode(message)


def decode(body: bytes) -> Message:
    """Deserialize a replication message. Raises Undecodable if it is invalid."""
    return _decoder.decode(body)


class Offer(Struct, frozen=True):
    """A peer's report that it has more of a stream than this node."""

    first: int
    next: int
    since: float
    """The time of the peer's first such report, in seconds of the caller's clock."""


def choose(
    wanted: int, offers: Mapping[str, Offer], skip_before: float
) -> tuple[str, int, bool] | None:
    """Choose where to pull a stream from; return (peer, first sequence, skips records) or None.

    Among the peers that have the next record, the one with the most is chosen. Records are given up
    only if all peers with newer records have dropped the next one, and one has reported that since
    before ``skip_before``.

    Args:
        wanted: this node's next sequence number of the stream.
        offers: what each reachable peer reported about it.
    """
    newer = {peer: offer for peer, offer in offers.items() if offer.next > wanted}
    whole = {peer: offer for peer, offer in newer.items() if offer.first <= wanted}
    if whole:
        return max(whole, key=lambda peer: (whole[peer].next, peer)), wanted, False
    overdue = {peer: offer for peer, offer in newer.items() if offer.since <= skip_before}
    if overdue:
        peer = min(overdue, key=lambda peer: (overdue[peer].first, peer))
        return peer, overdue[peer].first, True
    return None


def plan_pulls(
    mine: Mapping[StreamKey, int],
    offers: Mapping[str, Mapping[StreamKey, Offer]],
    in_flight: Collection[StreamKey],
    slots: Mapping[str, int],
    skip_before: float,
    first: Collection[str] = (),
) -> list[tuple[str, tuple[Want, ...]]]:
    """Return the ``(peer, wants)`` pulls to send now, with at most one in flight per stream.

    Args:
        mine: the next sequence number that this node needs of each stream. Unlisted streams are not requested.
        offers: the range that each peer has of each stream.
        slots: how many more pulls each reachable peer may have in flight.
        skip_before: a gap that no peer can fill is skipped only if it was first reported by this time.
        first: the jobs to pull first, because a reader is waiting.
    """
    by_key: dict[StreamKey, dict[str, Offer]] = {}
    for peer in sorted(slots):
        for key, offer in offers.get(peer, {}).items():
            if key in mine and key not in in_flight:
                by_key.setdefault(key, {})[peer] = offer
    chosen: dict[str, list[Want]] = {}
    for key in sorted(by_key, key=lambda key: (key.job_id not in first, key)):
        if choice := choose(mine[key], by_key[key], skip_before):
            peer, from_seq, skip = choice
            chosen.setdefault(peer, []).append(Want(key, from_seq, skip))
    return [
        (peer, tuple(wants[start : start + MAX_WANTS]))
        for peer, wants in sorted(chosen.items())
        for start in range(0, min(len(wants), slots[peer] * MAX_WANTS), MAX_WANTS)
    ]


def differing(
    mine: Iterable[tuple[str, bytes]], peer_digests: Mapping[str, bytes]
) -> tuple[str, ...]:
    """Return the jobs for which a peer's digest differs from this node's ``(job id, digest)`` pairs in ``mine``."""
    own = dict(mine)
    return tuple(
        job_id for job_id, digest in peer_digests.items() if own.get(job_id, b"") != digest
    )
