"""A stand-in for a learner's Raft and replica. A thousand real ones would each apply the whole log."""

from __future__ import annotations

import functools
from collections.abc import Callable

from distroml.consensus.raft.log import FIRST_INDEX
from distroml.consensus.raft.membership import MEMBERS, membership_in
from distroml.consensus.raft.messages import Append, AppendReply, decode, encode
from distroml.consensus.state import ClusterState
from distroml.consensus.transport.peers import Channel, PeerLinks
from distroml.model.commands import Entry, Outcome

_decoded = functools.lru_cache(maxsize=16)(decode)
"""Many learners get the same frame."""


class Derived:
    """The states and outcomes that the voters have derived from the log."""

    def __init__(self) -> None:
        self.states: dict[int, ClusterState] = {}
        self.outcomes: dict[str, list[tuple[Entry, Outcome]]] = {}
        """By proposer."""
        self.newest = ClusterState()

    def add(self, state: ClusterState, entry: Entry, outcome: Outcome) -> None:
        if state.index > self.newest.index:
            self.states[state.index] = self.newest = state
            self.outcomes.setdefault(entry.proposer, []).append((entry, outcome))

    def at(self, index: int) -> ClusterState:
        """Return the last state up to a log index. Raft's own entries have none."""
        known = (self.states[at] for at in range(index, 0, -1) if at in self.states)
        return next(known, ClusterState())


class Learner:
    """Acknowledges the leader's real messages, and has the state of the last entry that they have committed."""

    is_leader = False

    def __init__(self, links: PeerLinks, derived: Derived) -> None:
        self._links, self._derived = links, derived
        self._last = FIRST_INDEX
        self._committed = self._told = 0
        self.state = ClusterState()
        self.leader: str | None = None
        self.term = 0
        self.on_leader: Callable[[], None] = lambda: None
        self.on_outcome: Callable[[Entry, Outcome, tuple[()]], None] = lambda *_: None
        self.on_state: Callable[[], None] = lambda: None
        links.subscribe(Channel.RAFT, self._on_frame)

    def _on_frame(self, peer: str, body: bytes) -> None:
        append = _decoded(body)
        assert isinstance(append, Append), append
        if append.term < self.term:
            return
        if (append.term, peer) != (self.term, self.leader):
            self.term, self.leader = append.term, peer
            self._last = max(self._committed, FIRST_INDEX)  # the rest may be replaced
            self.on_leader()
        if append.prev_index > self._last:
            self._links.send(
                peer, Channel.RAFT, encode(AppendReply(self.term, False, self._last + 1))
            )
            return
        matched = append.prev_index + len(append.entries)
        for command, _, _ in append.entries:
            if command[:1] == MEMBERS:
                self._links.follow(membership_in(command))
        self._last = max(self._last, matched)
        self._links.send(peer, Channel.RAFT, encode(AppendReply(self.term, True, matched + 1)))
        if (committed := min(append.commit_index, matched)) > self._committed:
            self._committed, self.state = committed, self._derived.at(committed)
            for entry, outcome in self._derived.outcomes.get(self._links.name, [])[self._told :]:
                if outcome.index <= committed:
                    self._told += 1
                    self.on_outcome(entry, outcome, ())
            self.on_state()
