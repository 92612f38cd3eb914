"""Runs one Raft node inside the asyncio event loop.

The loop wakes on a frame, a submission or a timer, and runs one iteration of `RaftCore`, called a *turn*. A dedicated
thread performs the turn's disk operations with one fdatasync, and only then are its messages sent. A leader's appends
are sent earlier, so that all disks write in parallel. During a sync, inputs wait in bounded queues.

A failing disk suspends all acknowledgements until it recovers. A broken invariant stops the node permanently.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from distroml.common.wakeups import until_calm_round_s
from distroml.consensus.raft.core import TRANSFER_LIMIT_S, RaftCore, Turn
from distroml.consensus.raft.leader_transfer import LeaderTransfer
from distroml.consensus.raft.log import Quarantine
from distroml.consensus.raft.membership import Membership
from distroml.consensus.raft.messages import Append, BadMessage, Message, decode, encode
from distroml.consensus.raft.read_barriers import ReadBarriers
from distroml.consensus.raft.snapshot import Draft
from distroml.consensus.raft.storage.directory import quarantine_advice
from distroml.consensus.raft.storage.disk import Disk, RealDisk
from distroml.consensus.raft.storage.sync_thread import SyncThread
from distroml.consensus.raft.storage.wal import Identity
from distroml.consensus.raft.types import (
    Diverged,
    NotLeader,
    Overloaded,
    RaftSettings,
    RaftStatus,
    Role,
    StateMachine,
    check_voters,
)
from distroml.consensus.raft.voter_changes import change_voters
from distroml.consensus.transport import compression
from distroml.consensus.transport.peers import Channel, PeerLinks
from distroml.model.levels import Feature

logger = logging.getLogger(__name__)

MAX_INBOX: Final = 8_192
"""The maximum number of messages queued for a turn. More are dropped, which Raft tolerates."""
MAX_INBOX_BYTES: Final = 64 * 1024 * 1024
MAX_SUBMISSIONS: Final = 16_384
MAX_SUBMISSION_BYTES: Final = 32 * 1024 * 1024
INPUTS_PER_TURN: Final = 1_024
SUBMISSION_BYTES_PER_TURN: Final = 4 * 1024 * 1024
ENTRY_OVERHEAD_BYTES: Final = 128
"""A generous estimate of the index, term and length fields around one entry in a message."""
STOP_LIMIT_S: Final = 5.0
"""The shutdown timeout for a hung disk. Exiting is safe: nothing unsynced was acknowledged."""


class RaftNode:
    """A Raft voter or learner that runs in the asyncio event loop.

    `voters` are the founding voters; after a membership change, the log takes precedence. A node that is not a voter is
    a learner. Start `links` after this node, because it passes them its log's membership.

    `machine` is called in the event loop, and `clock` returns monotonic seconds. Call all methods from the loop in
    which `start` ran.
    """

    def __init__(
        self,
        *,
        name: str,
        voters: Sequence[str],
        data_dir: Path,
        links: PeerLinks,
        machine: StateMachine,
        settings: RaftSettings | None = None,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        disk: Disk | None = None,
        first_entry: Callable[[], bytes | None] = lambda: None,
    ) -> None:
        check_voters(tuple(voters))
        _check_frames(settings or RaftSettings(), links.limits.frame_bytes)
        self.name = name
        self._voters = tuple(voters)
        self._directory = data_dir / "raft"
        self._links = links
        self._machine = machine
        self._settings = settings or RaftSettings()
        self._clock = clock
        self._rng = rng or random.Random()
        self._disk: Disk = disk or RealDisk()
        self._first_entry = first_entry
        self._sync = SyncThread(
            name,
            hang_s=self._settings.check_quorum_s,
            rng=self._rng,
            on_trouble=self._publish,
        )
        self._core: RaftCore | None = None
        self._task: asyncio.Task[None] | None = None
        self._drafting: asyncio.Task[None] | None = None
        self._inbox: deque[tuple[Callable[[], None], int]] = deque()
        self._inbox_bytes = 0
        self._submissions: deque[bytes] = deque()
        self._submission_bytes = 0
        self._wake = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._stopping = asyncio.Event()
        self._reads = ReadBarriers(self._rng)
        self._role_handlers: list[Callable[[RaftStatus], None]] = []
        self._handover = LeaderTransfer(self, links, self._post)
        self._published: tuple[object, ...] = ()
        self._compressed: tuple[Message, bytes] | None = None
        self._awaits = ""
        self._failure = ""
        self.notes: list[str] = []
        """Descriptions of the storage repairs made at startup."""
        self.counters = {
            "frames_malformed": 0,
            "frames_dropped": 0,
            "turns": 0,
            "pre_vote_rounds": 0,
            "snapshots_failed": 0,
        }

    # ------------------------------------------------------------------ life

    async def start(self) -> None:
        """Recover the node's state from disk and join the cluster.

        Raises UnsafeLibrary, StorageCorrupt, StorageInUse or OSError; the node then has neither
        voted nor sent anything.
        """
        voters = tuple(sorted(self._voters)) if self.name in self._voters else ()
        identity = Identity(self._links.cluster_id, self.name, voters)
        try:
            recovered = await self._sync.open(self._directory, identity, self._disk)
            self.notes = recovered.notes
            for note in recovered.notes:
                logger.info("%s: %s", self._directory, note)
            self._core = RaftCore(
                name=self.name,
                voters=self._voters,
                settings=self._settings,
                machine=self._machine,
                recovered=recovered,
                clock=self._clock,
                rng=self._rng,
                first_entry=self._first_entry,
                describe=self._links.voter,
            )
        except BaseException:
            await self._sync.close()
            raise
        self._links.subscribe(Channel.RAFT, self._on_frame)
        self._links.on_link(self._on_link)
        self._links.on_membership(self._on_membership)
        self._notify_links()
        for peer in self._links.connected_peers():  # connected while the disk was being read
            self._on_link(peer, True)
        self._wake.set()  # always run a first turn: it sets the first timer
        self._task = asyncio.create_task(self._run(), name=f"raft-{self.name}")

    async def stop(self) -> None:
        """Stop after the current iteration of the Raft loop. Exiting without this call loses no data."""
        self._stopping.set()
        self._sync.stop()
        self._wake.set()
        if self._task is not None:
            _, late = await asyncio.wait({self._task}, timeout=STOP_LIMIT_S)
            for task in late:
                task.cancel()
                await asyncio.wait({task}, timeout=STOP_LIMIT_S)
        if self._timer is not None:
            self._timer.cancel()
        if self._drafting is not None:
            self._drafting.cancel()
        self._reads.refuse_all()
        await self._sync.close()

    # ------------------------------------------------------------------ facts

    @property
    def core(self) -> RaftCore:
        """The underlying `RaftCore`, for tests and diagnosis."""
        if self._core is None:
            raise RuntimeError(f"raft node {self.name!r} has not been started")
        return self._core

    @property
    def leader(self) -> str | None:
        return None if self._core is None or self.trouble else self._core.leader

    @property
    def voters(self) -> tuple[str, ...]:
        """Names of the voters, as of the end of this node's log. This node may not be one of them."""
        return self._voters if self._core is None else self._core.raft.voters

    @property
    def membership(self) -> Membership:
        return self.core.raft.membership

    @property
    def term(self) -> int:
        return 0 if self._core is None else self._core.raft.term

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself leader and its disk is neither failing nor hung."""
        return self._core is not None and self._core.role is Role.LEADER and not self.trouble

    @property
    def commit_index(self) -> int:
        return 0 if self._core is None else self._core.raft.commit_index

    @property
    def applied_index(self) -> int:
        return 0 if self._core is None else self._core.raft.applied_index

    @property
    def failure(self) -> str:
        """The reason why this node stopped permanently, such as a broken invariant; otherwise empty."""
        return self._failure

    @property
    def snapshot_error(self) -> str:
        return "" if self._core is None else self._core.raft.snapshot_error

    @property
    def trouble(self) -> str:
        """The reason why this node is not participating in Raft; empty while it is healthy."""
        if self._failure or self._sync.trouble:
            return self._failure or self._sync.trouble
        if self._core is None:
            return "not started"
        return "stopped" if self._stopping.is_set() else ""

    def status(self) -> RaftStatus:
        """Return the node's status. Never raises; before `start`, the node is reported as unhealthy."""
        trouble = self.trouble
        if self._core is None:
            return RaftStatus(name=self.name, healthy=False, reason=trouble)
        core, raft = self._core, self._core.raft
        return RaftStatus(
            name=self.name,
            role=Role.FOLLOWER if trouble else core.role,
            term=raft.term,
            leader=self.leader,
            voters=raft.voters,
            commit_index=raft.commit_index,
            applied_index=raft.applied_index,
            last_index=raft.log.last_index,
            log_entries=len(raft.log.entries) - 1,
            log_bytes=raft.log.payload_bytes,
            snapshot_index=raft.snapshot.index if raft.snapshot else 0,
            snapshot_error=raft.snapshot_error,
            last_sync_ms=self._sync.last_sync_ms,
            proven=raft.log.proven,
            awaits=raft.awaited(),
            healthy=not trouble,
            reason=trouble,
        )

    # ------------------------------------------------------------------ requests

    def append(self, entry: bytes) -> None:
        """Queue an entry for the leader's log. `machine.apply` is called once it is committed.

        Raises NotLeader (with a hint), EntryTooLarge or Overloaded. Returning does not guarantee a commit: if
        leadership is lost, the outcome is unknown and the proposer must retry under the same identity.
        """
        if self._core is None or self.trouble:
            raise NotLeader(None)
        self._core.check_append(entry)
        full = self._submission_bytes + len(entry) > MAX_SUBMISSION_BYTES
        if full or len(self._submissions) >= MAX_SUBMISSIONS:
            raise Overloaded(f"{len(self._submissions)} entries already wait for the log; retry")
        self._submissions.append(entry)
        self._submission_bytes += len(entry)
        self._wake.set()

    def on_role(self, handler: Callable[[RaftStatus], None]) -> None:
        """Register a callback, run in the loop, for changes of role, term, leader, voters or health."""
        self._role_handlers.append(handler)

    async def read_index(self, timeout_s: float) -> int:
        """Wait until this node has applied everything that was committed before the call.

        Returns that index. Works on any node; a follower asks the leader. Raises NotLeader where no
        leader could confirm, TimeoutError after `timeout_s`.
        """
        if self._core is None or self.trouble:
            raise NotLeader(None)
        token, result = self._reads.ask()
        self._post(partial(self._core.request_read, token))
        try:
            async with asyncio.timeout(timeout_s):
                return await result
        finally:
            if self._reads.forget(token):
                self._post(partial(self._core.cancel_read, token))

    async def transfer_leadership(
        self, target: str | None = None, timeout_s: float = TRANSFER_LIMIT_S
    ) -> str | None:
        """Transfer leadership to `target`, by default to the most up-to-date connected voter.

        Any node may call this. The leader accepts no entries during the transfer. Returns the new leader, or None if no
        voter can take over or no change was seen in time. Raises NotLeader if no leader is known.
        """
        return await self._handover.run(target, timeout_s)

    async def change_voters(self, name: str, *, votes: bool, timeout_s: float) -> None:
        """Promote a learner to voter, or demote a voter. Idempotent, and callable on any node.

        Raises VotersUnchanged or ChangeNotConfirmed.
        """
        await change_voters(self.core, self._post, name, votes=votes, timeout_s=timeout_s)

    def quarantine(self, reason: str) -> None:
        """Stop this node permanently, and mark its log so that it is never used again."""

        def diverge() -> None:
            raise Diverged(reason)

        self._post(diverge)

    # ------------------------------------------------------------------ inputs

    def _on_frame(self, peer: str, body: bytes) -> None:
        if self._failure or self._stopping.is_set():
            return
        if len(self._inbox) >= MAX_INBOX or self._inbox_bytes + len(body) > MAX_INBOX_BYTES:
            self.counters["frames_dropped"] += 1
            return
        try:
            message = decode(body)
        except BadMessage as error:
            self.counters["frames_malformed"] = total = self.counters["frames_malformed"] + 1
            level = logging.WARNING if total & (total - 1) == 0 else logging.DEBUG
            logger.log(level, "dropped frame %d of %s: %s", total, peer, error)
            return
        if not self._inbox and not self._sync.busy:
            replies = self.core.receive_heartbeat(peer, message)
            if replies is not None:
                for reply in replies:
                    self._links.send(peer, Channel.RAFT, encode(reply))
                return
        self._post(partial(self.core.receive, peer, message), len(body))

    def _on_link(self, peer: str, up: bool) -> None:
        self._post(partial(self.core.set_link, peer, up))

    def _on_membership(self, peer: str, membership: Membership) -> None:
        self._post(partial(self.core.raft.hear, peer, membership))

    def _notify_links(self) -> None:
        raft = self.core.raft
        self._links.follow(None if raft.log.blank else raft.membership)

    def _post(self, action: Callable[[], None], size_bytes: int = 0) -> None:
        self._inbox.append((action, size_bytes))
        self._inbox_bytes += size_bytes
        self._wake.set()

    # ------------------------------------------------------------------ the loop

    async def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                await self._wait_for_work()
                await self._turn()
        except Diverged as error:
            self._failure = quarantine_advice(str(error), self._directory)
            self._reads.refuse_all()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._sync.persist([Quarantine(str(error))]), STOP_LIMIT_S)
        except Exception as error:
            # Crash-only: what is on disk is consistent, what is in memory no longer is.
            logger.exception("raft node %s stops", self.name)
            self._failure = f"{type(error).__name__}: {error}"
            self._reads.refuse_all()
        finally:
            self._publish()

    async def _wait_for_work(self) -> None:
        if self._wake.is_set():
            await asyncio.sleep(0)
        else:
            await self._wake.wait()
        self._wake.clear()

    async def _turn(self) -> None:
        core = self.core
        core.begin()
        self._submit_batch(core)  # before a hand-over that may be in the inbox
        for _ in range(min(len(self._inbox), INPUTS_PER_TURN)):
            action, size_bytes = self._inbox.popleft()
            self._inbox_bytes -= size_bytes
            action()
        turn = core.finish_turn()
        self.counters["turns"] += 1
        self.counters["pre_vote_rounds"] = core.raft.pre_vote_rounds
        self.counters["snapshots_failed"] = core.raft.snapshot_failures
        self._release(turn.early)
        if turn.disk:
            if not await self._sync.persist(turn.disk):
                return  # stopped before the turn was durable, so send nothing
            self._notify_links()
        self._release(turn.messages)
        self._schedule(turn)
        if core.raft.draft is not None and self._drafting is None:
            self._drafting = asyncio.create_task(self._finish(core.raft.draft), name="snapshot")
        self._reads.confirm(turn.reads, self.leader)
        self._reads.release(self.applied_index)
        self._publish()

    async def _finish(self, draft: Draft) -> None:
        result = await self._sync.prepare(draft)

        def end() -> None:
            self._drafting = None
            self.core.raft.end_draft(result)

        self._post(end)

    def _submit_batch(self, core: RaftCore) -> None:
        budget = SUBMISSION_BYTES_PER_TURN
        while self._submissions and budget > 0:
            entry = self._submissions.popleft()
            self._submission_bytes -= len(entry)
            budget -= len(entry)
            core.submit(entry)

    def _release(self, messages: Sequence[tuple[str, Message]]) -> None:
        encoded: dict[int, bytes] = {}
        for peer, message in messages:
            body = encoded.get(id(message))
            if body is None:
                body = encoded[id(message)] = self._encoded(message)
            self._links.send(peer, Channel.RAFT, body)

    def _encoded(self, message: Message) -> bytes:
        """Encode a message. Entries for many learners are compressed once, although their round takes many turns."""
        is_for_many = type(message) is Append and message.pause_ms and message.entries
        if not is_for_many or self._links.level < Feature.COMPRESSED_MESSAGES:
            return encode(message)
        if self._compressed is None or self._compressed[0] != message:
            self._compressed = message, compression.compressed(encode(message))
        return self._compressed[1]

    def _schedule(self, turn: Turn) -> None:
        if turn.again or self._inbox or self._submissions:
            self._wake.set()
            return
        loop = asyncio.get_running_loop()
        now = loop.time()
        at = now + max(0.0, turn.wake_at - self._clock())
        if self.core.role is Role.LEADER and not self.core.raft.followers_in_order():
            at = now + until_calm_round_s(now)  # nobody needs heartbeats
        if self._timer is not None:
            if now < self._timer_at <= at:
                return  # it fires early enough; an extra turn costs less than a timer per turn
            self._timer.cancel()
        self._timer, self._timer_at = loop.call_at(at, self._wake.set), at

    def _publish(self) -> None:
        awaits = "" if self._core is None else self._core.raft.awaited()
        if awaits != self._awaits:
            self._awaits = awaits
            logger.info("%s: %s", self.name, awaits or "this voter takes part in elections")
        trouble = self.trouble
        role = Role.FOLLOWER if trouble or self._core is None else self._core.role
        facts = (role, self.term, self.leader, self.voters, not trouble, self._failure)
        if facts == self._published:
            return
        self._published = facts
        status = self.status()
        self._handover.on_role_change()
        for handler in self._role_handlers:
            try:
                handler(status)
            except Exception:
                logger.exception("a role handler of raft node %s failed", self.name)


def _check_frames(settings: RaftSettings, frame_bytes: int) -> None:
    """Raise ValueError if these settings allow a message larger than the links' frame limit."""
    append = settings.append_batch_bytes + settings.entry_max_bytes
    append += settings.inflight_entries * ENTRY_OVERHEAD_BYTES
    largest = max(append, settings.snapshot_chunk_bytes) + ENTRY_OVERHEAD_BYTES
    if largest > frame_bytes:
        raise ValueError(
            f"append_batch_bytes, inflight_entries or snapshot_chunk_bytes allow messages of "
            f"{largest} bytes, but links carry frames of {frame_bytes} bytes"
        )
