"""Relay of reports between learners, which have no direct links to each other.

Ranks need each other's rendezvous keys immediately (``key_relay``). Below level 14, a report with new keys is forwarded
to the learners in the same generation, without the keys already sent. A report with a termination notice is forwarded
too, since its deadline also applies to them. Among many learners, only the one with the earliest deadline is.

Cluster views need the remaining data only periodically. A learner that reports receives a *digest*, a frame with all
learners' newest reports, every ``PASS_ON_S``, or less often in a large cluster. A digest is built once and reused for
part of that interval. Digest traffic grows quadratically, so followers send it when there are many learners.
The learners of a large ``distroml-run`` get a summary of their job instead, unless they ask (``node.services.report_demand``).
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from distroml.consensus.raft.types import FEW_LEARNERS
from distroml.consensus.state import ClusterState
from distroml.consensus.transport import compression
from distroml.consensus.transport.frames import Channel
from distroml.model.levels import Feature
from distroml.model.reports import NodeReport, WorkerFact
from distroml.runtime.coordinator.monitoring.key_relay import KeyRelay

PASS_ON_S: Final = 2.0
PASS_ON_MOST_S: Final = 8.0
"""The longest interval between batches of relayed reports; views show a node as silent after 10 s."""
PASS_ON_BYTES_PER_S: Final = 8 * 1024 * 1024
"""Total bandwidth for relaying reports to learners, unless ``PASS_ON_MOST_S`` requires more."""
DIGESTS_PER_PAUSE: Final = 8
MAX_DIGEST_BYTES: Final = 1024 * 1024
"""The total size of the reports in one frame; a larger report is sent alone."""

SUMMARY_PAUSE_S: Final = 0.4
"""The least time between two summaries for one learner."""
NOTICE_PAUSE_S: Final = 2.0
"""The time between two relayed termination notices of one job, among many learners."""
NOTICE_LEAD_S: Final = 1.0
"""How much earlier a deadline must be for its notice to be relayed within that pause."""

_ARRAY_32: Final = struct.Struct(">BI")


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


def _later(delay_s: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(delay_s, call)


class ReportRelay:
    """A voter's relay of node reports between learners, which have no links to each other.

    Args:
        followers: returns the voters other than the leader, in the same order on every voter.
        learners: returns whether the named node is a learner.
        leads: returns whether this node is the leader.
        summary: returns the frame with the summaries of the active jobs, if learners are to get one.
        later: schedules a callback after a delay in seconds.
    """

    def __init__(
        self,
        *,
        links: _Links,
        node: str = "",
        followers: Callable[[], Sequence[str]] = tuple,
        learners: Callable[[str], bool],
        leads: Callable[[], bool],
        state: Callable[[], ClusterState],
        monotonic: Callable[[], float],
        summary: Callable[[], bytes | None] = lambda: None,
        later: Callable[[float, Callable[[], None]], object] = _later,
    ) -> None:
        self._links, self._learners, self._state = links, learners, state
        self._leads, self._monotonic = leads, monotonic
        self._node, self._followers = node, followers
        self._newest: dict[str, bytes] = {}
        self._applied: dict[str, int] = {}
        self._known_keys: dict[str, tuple[tuple[str, int, int], ...]] = {}
        self._summary = summary
        self._summed_up_s: dict[str, float] = {}
        """When each learner was due for a summary."""
        self._notices: dict[str, tuple[float, float]] = {}
        """The time and the deadline of the last relayed termination notice of each job."""
        self._bytes = 0
        """Total size of the newest reports."""
        self._compression = 1.0
        """The compression ratio of the last batches of reports."""
        self._key_relay = KeyRelay(
            send=lambda learner, frame: links.send(learner, Channel.REPORT, frame),
            state=state,
            applied_index=self._applied.get,
            known_keys=lambda learner: self._known_keys.get(learner, ()),
            later=later,
        )
        self._was_leading = False
        self._keys: dict[str, frozenset[tuple[str, int, str]]] = {}
        """The keys already relayed for each learner's workers; a large report carries only some at once."""
        self._told_s: dict[str, float] = {}
        """When each learner that wants the others' reports was due for them."""
        self._checked_s = float("-inf")
        self._digests: tuple[bytes, ...] = ()
        self._digests_s = float("-inf")
        """The time at which the cached batches of reports were built."""

    def take(self, report: NodeReport, body: bytes) -> None:
        """Store a peer's report and its encoded ``body``, and relay whatever is due."""
        leads = self._leads()
        if self._was_leading and not leads:
            self._key_relay.forget()
        self._was_leading = leads
        if self._state().level >= Feature.COMPRESSED_MESSAGES:
            self._take(report, body, leads)
        else:
            self._take_below_level_14(report, body, leads)

    def take_voter(self, report: NodeReport) -> None:
        """Relay the keys in the report of a voter, which may be this node."""
        if self._newest and self._state().level >= Feature.LARGE_RUNS and self._leads():
            self._key_relay.take(report, self._monotonic())

    def _take(self, report: NodeReport, body: bytes, leads: bool) -> None:
        if not self._learners(report.node):
            self.take_voter(report)
            return
        now_s, bare = self._monotonic(), report
        if any(map(_has_passing_keys, report.workers)):
            bare = replace(report, workers=tuple(map(_without_keys, report.workers)))
            body = msgspec.msgpack.encode(bare)
        self._keep(report, body)
        if leads:
            self._key_relay.take(report, now_s)
            if bare.notice_s is not None and self._is_notice_due(
                bare, now_s + bare.notice_s, now_s
            ):
                self._pass_on(bare, _under_notice(bare))
        self._forget_gone(now_s)
        if not report.wants_reports:
            self._told_s.pop(report.node, None)
        elif self._begins_pause(report.node, now_s) and self._serves(report, leads):
            self._send_digests(report.node, now_s)
        if now_s - self._summed_up_s.get(report.node, float("-inf")) >= SUMMARY_PAUSE_S:
            self._summed_up_s[report.node] = now_s
            if self._serves(report, leads) and (frame := self._summary()):
                self._links.send(report.node, Channel.REPORT, frame)

    def _serves(self, report: NodeReport, leads: bool) -> bool:
        follower = self._follower_for(report)
        return leads if follower is None else follower == self._node

    def _is_notice_due(self, report: NodeReport, deadline_s: float, now_s: float) -> bool:
        """Return whether to relay a report with a termination notice, and if so note that.

        All hosts may get one at once, and their ranks heed only the earliest deadline.
        """
        if len(self._newest) <= FEW_LEARNERS:
            return True
        is_due = False
        for job_id in {fact.job_id for fact in report.workers}:
            told_s, earliest_s = self._notices.get(job_id, (float("-inf"), float("inf")))
            if now_s - told_s >= NOTICE_PAUSE_S or deadline_s <= earliest_s - NOTICE_LEAD_S:
                self._notices[job_id], is_due = (now_s, deadline_s), True
        return is_due

    def _take_below_level_14(self, report: NodeReport, body: bytes, leads: bool) -> None:
        """Relay a report the old way: only the leader relays, and keys travel inside reports."""
        if not leads:
            self._forget(tuple(self._newest))
        elif self._learners(report.node):
            now_s = self._monotonic()
            self._keep(report, body)
            self._pass_on(report, _under_notice(report) | self._with_new_keys(report))
            self._forget_gone(now_s)
            if self._begins_pause(report.node, now_s):
                self._send_digests(report.node, now_s)

    def _keep(self, report: NodeReport, body: bytes) -> None:
        self._applied[report.node] = report.applied_index
        self._known_keys[report.node] = report.known_keys
        self._bytes += len(body) - len(self._newest.get(report.node, b""))
        self._newest[report.node] = body

    def _begins_pause(self, learner: str, now_s: float) -> bool:
        """Return whether a learner is due to receive the others' reports, and if so restart its interval."""
        if now_s - self._told_s.get(learner, float("-inf")) < self._pause_s():
            return False
        self._told_s[learner] = now_s
        return True

    def _send_digests(self, learner: str, now_s: float) -> None:
        if len(self._newest) > 1:
            for digest in self._newest_digests(now_s):
                self._links.send(learner, Channel.REPORT, digest)

    def _follower_for(self, report: NodeReport) -> str | None:
        """Return the follower that relays other learners' reports to this one, or None if the leader does.

        Every voter computes the same result independently.
        """
        unlinked = report.condition.unlinked if report.condition else ()
        linked = [name for name in self._followers() if name not in unlinked]
        if not linked or len(self._newest) <= FEW_LEARNERS:
            return None
        return linked[zlib.crc32(report.node.encode()) % len(linked)]

    def _newest_digests(self, now_s: float) -> tuple[bytes, ...]:
        if now_s - self._digests_s >= self._pause_s() / DIGESTS_PER_PAUSE:
            digests = _digests(self._newest.values())
            if self._state().level >= Feature.COMPRESSED_MESSAGES:
                digests = map(compression.compressed, digests)
            self._digests, self._digests_s = tuple(digests), now_s
            self._compression = min(1.0, sum(map(len, self._digests)) / self._bytes)
        return self._digests

    def _with_new_keys(self, report: NodeReport) -> dict[int, WorkerFact]:
        """Return the workers with keys not yet relayed, reduced to those keys, by index in the report."""
        if not any(fact.rendezvous for fact in report.workers):
            self._keys.pop(report.node, None)
            return {}
        known = self._keys.get(report.node, frozenset())
        changed: dict[int, WorkerFact] = {}
        for place, fact in enumerate(report.workers):
            new = {
                key: value
                for key, value in fact.rendezvous.items()
                if (fact.run_id, fact.generation, key) not in known
            }
            if new:
                changed[place] = replace(fact, rendezvous=new)
        present = {(fact.run_id, fact.generation) for fact in report.workers}
        self._keys[report.node] = frozenset(
            (
                *(entry for entry in known if entry[:2] in present),
                *(
                    (fact.run_id, fact.generation, key)
                    for fact in changed.values()
                    for key in fact.rendezvous
                ),
            )
        )
        return changed

    def _pass_on(self, report: NodeReport, changed: dict[int, WorkerFact]) -> None:
        if not changed:
            return
        state = self._state()
        examples = {(fact.run_id, fact.generation): fact for fact in changed.values()}
        places = [_nodes_of_generation(state, fact) for fact in examples.values()]
        concerned = [
            learner
            for learner in self._newest
            if learner != report.node and any(nodes is None or learner in nodes for nodes in places)
        ]
        if not concerned:
            return
        workers = tuple(
            changed.get(place) or _without_keys(fact) for place, fact in enumerate(report.workers)
        )
        body = msgspec.msgpack.encode(replace(report, workers=workers))
        for learner in concerned:
            self._links.send(learner, Channel.REPORT, body)

    def _pause_s(self) -> float:
        wanted_s = self._compression * self._bytes * len(self._told_s) / PASS_ON_BYTES_PER_S
        return min(max(PASS_ON_S, wanted_s), PASS_ON_MOST_S)

    def _forget_gone(self, now_s: float) -> None:
        """Drop nodes that are no longer learners; at most every ``PASS_ON_S``."""
        if now_s - self._checked_s >= PASS_ON_S:
            self._checked_s = now_s
            self._forget([name for name in self._newest if not self._learners(name)])
            self._key_relay.forget(now_s)
            self._notices = {
                job_id: told
                for job_id, told in self._notices.items()
                if now_s - told[0] < NOTICE_PAUSE_S
            }

    def _forget(self, names: Iterable[str]) -> None:
        for name in names:
            self._digests_s = float("-inf")
            self._bytes -= len(self._newest.pop(name))
            del self._applied[name], self._known_keys[name]
            self._summed_up_s.pop(name, None)
            self._keys.pop(name, None)
            self._told_s.pop(name, None)


def _under_notice(report: NodeReport) -> dict[int, WorkerFact]:
    """Return a report's workers by index if the node has a termination notice; otherwise nothing."""
    return {} if report.notice_s is None else dict(enumerate(report.workers))


def _has_passing_keys(fact: WorkerFact) -> bool:
    """Return whether a worker has keys that are worth removing from its report. A script's one small key stays for good."""
    return len(fact.rendezvous) > (fact.script is not None)


def _without_keys(fact: WorkerFact) -> WorkerFact:
    return replace(fact, rendezvous={}) if fact.rendezvous else fact


def _nodes_of_generation(state: ClusterState, fact: WorkerFact) -> frozenset[str] | None:
    """Return the nodes of a worker's generation: empty if it is over, None if it is not known yet."""
    job = state.jobs.get(fact.job_id)
    if job is None or job.generation is None or job.generation.number < fact.generation:
        return None
    if job.run_id != fact.run_id or job.generation.number > fact.generation:
        return frozenset()
    return frozenset(member.node for member in job.generation.members)


def _digests(bodies: Iterable[bytes]) -> Iterator[bytes]:
    """Pack encoded reports into MessagePack lists of up to ``MAX_DIGEST_BYTES``; a larger report goes alone."""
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
