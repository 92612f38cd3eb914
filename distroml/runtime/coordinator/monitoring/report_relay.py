"""What the leader passes on between learners, who have no links with each other.

A rank on one learner needs the rendezvous keys of ranks on another, at once: a report with new keys
is passed on to the learners that have ranks of the same generation, without the keys that were
passed on before. So is one with a notice, whose deadline holds for them too. Views of the cluster need the rest, now and then: a learner that reports is
answered with the newest reports of all in one frame, its own among them, every ``PASS_ON_S``, and
less often if there are many. The frame is made once for all that ask within ``DIGEST_AGE_S``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.consensus.transport.frames import Channel
from distroml.model.reports import NodeReport, WorkerFact

PASS_ON_S: Final = 2.0
PASS_ON_MOST_S: Final = 10.0
PASS_ON_BYTES_PER_S: Final = 8 * 1024 * 1024
"""Total bandwidth for relaying reports to learners, unless ``PASS_ON_MOST_S`` requires more."""
DIGEST_AGE_S: Final = 0.25
MAX_DIGEST_BYTES: Final = 1024 * 1024
"""Reports in one frame; a larger one goes alone."""

_ARRAY_32: Final = struct.Struct(">BI")


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class ReportRelay:
    """Relays learners' reports. `learners` identifies them; `leads` returns whether this node should
    relay."""

    def __init__(
        self,
        *,
        links: _Links,
        learners: Callable[[str], bool],
        leads: Callable[[], bool],
        state: Callable[[], ClusterState],
        monotonic: Callable[[], float],
    ) -> None:
        self._links, self._learners, self._state = links, learners, state
        self._leads, self._monotonic = leads, monotonic
        self._newest: dict[str, bytes] = {}
        self._bytes = 0
        """Total size of the newest reports."""
        self._keys: dict[str, frozenset[tuple[str, int, str]]] = {}
        """By learner, its current workers' keys that were already relayed. A large report carries
        only some at a time."""
        self._told_s: dict[str, float] = {}
        """When each learner was sent the others' reports."""
        self._checked_s = float("-inf")
        self._digests: tuple[bytes, ...] = ()
        self._digests_s = float("-inf")
        """When they were made."""

    def take(self, report: NodeReport, body: bytes) -> None:
        """A report that a learner sent, as it came."""
        if not self._leads():
            self._forget(tuple(self._newest))
            return
        if not self._learners(report.node):
            return
        self._bytes += len(body) - len(self._newest.get(report.node, b""))
        self._newest[report.node] = body
        changed = self._with_new_keys(report)
        if report.notice_s is not None:
            changed = dict(enumerate(report.workers)) | changed
        if changed:
            self._pass_on(report, changed)
        now_s = self._monotonic()
        if now_s - self._told_s.get(report.node, float("-inf")) >= self._pause_s():
            self._forget_gone(now_s)
            self._told_s[report.node] = now_s
            if len(self._newest) > 1:
                for digest in self._newest_digests(now_s):
                    self._links.send(report.node, Channel.REPORT, digest)

    def _newest_digests(self, now_s: float) -> tuple[bytes, ...]:
        if now_s - self._digests_s >= DIGEST_AGE_S:
            self._digests, self._digests_s = tuple(_digests(self._newest.values())), now_s
        return self._digests

    def _with_new_keys(self, report: NodeReport) -> dict[int, WorkerFact]:
        """The facts with keys not yet relayed, reduced to those keys, by position in the report."""
        if not any(fact.rendezvous for fact in report.workers):
            self._keys.pop(report.node, None)
            return {}
        known = self._keys.get(report.node, frozenset())
        found: dict[int, WorkerFact] = {}
        for place, fact in enumerate(report.workers):
            new = {
                key: value
                for key, value in fact.rendezvous.items()
                if (fact.run_id, fact.generation, key) not in known
            }
            if new:
                found[place] = replace(fact, rendezvous=new)
        present = {(fact.run_id, fact.generation) for fact in report.workers}
        self._keys[report.node] = frozenset(
            (
                *(one for one in known if one[:2] in present),
                *(
                    (fact.run_id, fact.generation, key)
                    for fact in found.values()
                    for key in fact.rendezvous
                ),
            )
        )
        return found

    def _pass_on(self, report: NodeReport, changed: dict[int, WorkerFact]) -> None:
        state = self._state()
        places = [_nodes_of_generation(state, fact) for fact in changed.values()]
        concerned = [
            learner
            for learner in self._newest
            if learner != report.node and any(one is None or learner in one for one in places)
        ]
        if not concerned:
            return
        workers = tuple(
            changed.get(place) or (replace(fact, rendezvous={}) if fact.rendezvous else fact)
            for place, fact in enumerate(report.workers)
        )
        body = msgspec.msgpack.encode(replace(report, workers=workers))
        for learner in concerned:
            self._links.send(learner, Channel.REPORT, body)

    def _pause_s(self) -> float:
        wanted_s = self._bytes * len(self._newest) / PASS_ON_BYTES_PER_S
        return min(max(PASS_ON_S, wanted_s), PASS_ON_MOST_S)

    def _forget_gone(self, now_s: float) -> None:
        """Drop nodes that are no longer learners; at most every ``PASS_ON_S``."""
        if now_s - self._checked_s >= PASS_ON_S:
            self._checked_s = now_s
            self._forget([name for name in self._newest if not self._learners(name)])

    def _forget(self, names: Iterable[str]) -> None:
        self._digests_s = float("-inf")
        for name in names:
            self._bytes -= len(self._newest.pop(name))
            self._keys.pop(name, None)
            self._told_s.pop(name, None)


def _nodes_of_generation(state: ClusterState, fact: WorkerFact) -> frozenset[str] | None:
    """Where the other ranks of a worker's generation are; None where this node has yet to learn of that generation."""
    job = state.jobs.get(fact.job_id)
    if job is None or job.generation is None or job.generation.number < fact.generation:
        return None
    if job.run_id != fact.run_id or job.generation.number > fact.generation:
        return frozenset()
    return frozenset(member.node for member in job.generation.members)


def _digests(bodies: Iterable[bytes]) -> Iterator[bytes]:
    """Pack already encoded reports into encoded lists."""
    part: list[bytes] = []
    size_bytes = 0
    for body in bodies:
        if part and size_bytes + len(body) > MAX_DIGEST_BYTES:
            yield _encoded_list(part)
            part, size_bytes = [], 0
        part.append(body)
        size_bytes += len(body)
    if part:
        yield _encoded_list(part)


def _encoded_list(encoded: list[bytes]) -> bytes:
    """Wrap encoded items in a MessagePack ``array 32``, so that relaying decodes nothing."""
    return b"".join((_ARRAY_32.pack(0xDD, len(encoded)), *encoded))
