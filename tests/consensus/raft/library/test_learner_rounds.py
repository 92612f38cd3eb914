"""A leader with many learners: each gets the whole log, and the leader's messages stay within a budget."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from distroml.consensus.raft.core import RaftCore
from distroml.consensus.raft.library import learner_rounds
from distroml.consensus.raft.library.learner_rounds import (
    HEARTBEATS_PER_S,
    LEAST_PAUSE_S,
    MESSAGES_PER_S,
    MESSAGES_PER_TURN,
)
from distroml.consensus.raft.log import blank_image
from distroml.consensus.raft.messages import Append, ChangeRequest, SnapshotChunk
from distroml.consensus.raft.storage.directory import Recovered
from distroml.consensus.raft.types import FEW_LEARNERS, RaftSettings
from tests.consensus.ledger import Ledger
from tests.consensus.lone import THREE, Lone, sent_in

TICK_S = 0.02


class Crowd:
    """Leader a, whose voters acknowledge everything, and real learners behind links that may lose messages."""

    def __init__(self, count, *, loss=0.0, seed=0, **settings):
        self.leader = Lone(settings=RaftSettings(**settings))
        self.leader.lead()
        self.loss, self.rng = loss, random.Random(seed)
        self.learners = {}
        self.sent = []
        self.most_in_a_turn = 0
        for number in range(count):
            self.join(f"l{number}")

    def join(self, name):
        self.learners[name] = RaftCore(
            name=name,
            voters=THREE,
            settings=self.leader.settings,
            machine=Ledger(),
            recovered=Recovered(blank_image(), None, []),
            clock=lambda: self.leader.now,
            rng=self.rng,
        )
        self.learners[name].set_link("a", True)
        self.leader.core.set_link(name, True)

    def run(self, seconds, submits_per_tick=0):
        for _ in range(round(seconds / TICK_S)):
            self.leader.now += TICK_S
            self._carry(self.leader.submit(*[b"entry"] * submits_per_tick))
            for voter in "bc":
                self.leader.ack(voter)
                self._carry(self.leader.last)
            while self.leader.last.again:
                self._carry(self.leader.turn())

    def _carry(self, turn):
        messages = [one for one in sent_in(turn) if one[0] in self.learners]
        self.most_in_a_turn = max(self.most_in_a_turn, len(messages))
        self.sent += messages
        for name, message in messages:
            if self.rng.random() >= self.loss:
                learner = self.learners[name]
                learner.begin()
                learner.receive("a", message)
                for _, reply in sent_in(learner.finish_turn()):
                    if self.rng.random() >= self.loss:
                        self.leader.core.receive(name, reply)

    def have_all(self):
        commit = self.leader.raft.commit_index
        return all(one.raft.commit_index == commit for one in self.learners.values())


def test_few_learners_are_sent_each_entry_with_the_voters():
    crowd = Crowd(FEW_LEARNERS)
    crowd.run(0.2)
    early = crowd.leader.submit(b"new").early
    assert {name for name, append in early if append.entries} >= set(crowd.learners)
    assert not any(append.pause_ms for _, append in early)


def test_one_of_many_learners_is_woken_twice_a_second():
    crowd = Crowd(60)
    crowd.run(0.5)
    crowd.sent.clear()
    crowd.run(2.0)
    assert set(Counter(name for name, _ in crowd.sent).values()) <= {3, 4, 5}
    assert {append.pause_ms for _, append in crowd.sent} == {500}


def test_voters_wait_longer_for_a_leader_that_has_many_learners():
    crowd = Crowd(300)
    crowd.run(0.2)
    append = dict(crowd.leader.submit(b"new").early)["b"]
    voter = Lone()
    voter.feed("b", append)
    assert voter.raft.election_deadline - voter.now >= voter.settings.election_min_s + 0.3 - 1e-9
    assert append.pause_ms == 300


@pytest.mark.parametrize(("held_up_s", "leader"), [(1.2, "a"), (1.4, None)])
def test_a_leader_with_many_learners_waits_as_much_longer_for_its_voters(held_up_s, leader):
    crowd = Crowd(300)
    crowd.run(0.2)
    crowd.leader.now += held_up_s
    crowd.leader.turn()
    assert crowd.leader.core.leader == leader


def test_a_commit_reaches_many_learners_without_a_pause_and_in_one_message_each():
    crowd = Crowd(300)
    crowd.run(1.0)
    crowd.sent.clear()
    crowd.run(TICK_S, submits_per_tick=1)
    assert crowd.have_all()
    assert Counter(name for name, one in crowd.sent if one.entries) == Counter(
        crowd.learners.keys()
    )


@pytest.mark.integration
def test_the_messages_to_many_learners_do_not_grow_with_the_commits():
    crowd = Crowd(300)
    crowd.run(1.0)
    crowd.sent.clear()
    crowd.run(1.0, submits_per_tick=2)
    assert len(crowd.sent) <= MESSAGES_PER_S + HEARTBEATS_PER_S + 300 + MESSAGES_PER_TURN
    assert crowd.most_in_a_turn <= MESSAGES_PER_TURN + HEARTBEATS_PER_S * 0.06
    crowd.run(0.3)
    assert crowd.have_all()


def test_learners_keep_their_leader_between_rare_heartbeats_and_not_for_ever(monkeypatch):
    monkeypatch.setattr(learner_rounds, "HEARTBEATS_PER_S", 17)
    crowd = Crowd(34)
    crowd.run(0.5)
    crowd.sent.clear()
    learner = crowd.learners["l7"]

    def leader_as_seen():
        learner.begin()
        learner.finish_turn()
        return learner.leader

    for _ in range(40):
        crowd.run(0.1)
        assert leader_as_seen() == "a"
    assert set(Counter(name for name, _ in crowd.sent).values()) <= {2, 3, 4}
    crowd.leader.now += 3.5
    assert leader_as_seen() is None


@pytest.mark.integration
def test_a_burst_of_entries_costs_no_learner_a_snapshot():
    crowd = Crowd(300, compaction_entries=20, trailing_entries=2)
    crowd.run(0.5)
    crowd.run(1.0, submits_per_tick=5)
    crowd.run(0.5)
    assert crowd.leader.raft.log.anchor_index > 100
    assert crowd.have_all()
    assert all(isinstance(message, Append) for _, message in crowd.sent)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_each_of_many_learners_gets_everything_whatever_is_lost(seed):
    crowd = Crowd(10, loss=0.3, seed=seed, compaction_entries=30, trailing_entries=2)
    for number in range(30):
        crowd.run(0.06, submits_per_tick=1)
        crowd.join(f"late{number}")
    # Only a heartbeat repairs a loss, and half of the round trips are lost. The slowest of 40 seeds needs 26 heartbeats.
    crowd.run(40 * LEAST_PAUSE_S)
    assert any(isinstance(message, SnapshotChunk) for _, message in crowd.sent)
    assert crowd.have_all()


def test_one_of_many_learners_becomes_a_voter_between_its_heartbeats(monkeypatch):
    monkeypatch.setattr(learner_rounds, "HEARTBEATS_PER_S", 17)
    crowd = Crowd(34)
    raft = crowd.leader.raft
    for _ in range(4):
        crowd.run(0.7)
        crowd.leader.core.request_change(ChangeRequest("l7", True, 0))
    assert "l7" in raft.voters
