"""The rules by which a leader changes the voters, on one core."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from distroml.consensus.raft.membership import Membership, Voter, change_refusal, membership_entry
from distroml.consensus.raft.messages import (
    Append,
    AppendReply,
    ChangeRefused,
    ChangeRequest,
    PreVote,
    VoteGranted,
    VoteReply,
)
from distroml.consensus.raft.types import Diverged
from tests.consensus.live import LiveCluster, free_addresses
from tests.consensus.lone import FIVE, NONCE, Lone, image, sent_in


def leader(voters: tuple[str, ...] = FIVE) -> Lone:
    node = Lone(voters, image=image(3, term=1))
    node.lead()
    for peer in voters[1:]:
        node.ack(peer)
    return node


def ask(node: Lone, name: str, *, votes: bool = False) -> list[object]:
    return list(node.feed("b", ChangeRequest(name, votes, node.raft.membership.index)))


def test_the_next_change_waits_until_the_last_one_is_committed() -> None:
    node = leader()
    ask(node, "e")
    assert any(isinstance(one, ChangeRefused) and one.for_now for one in ask(node, "d"))
    assert node.raft.voters == tuple("abcd")
    node.ack("b")
    node.ack("c")
    ask(node, "d")
    assert node.raft.voters == tuple("abc")


def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry() -> None:
    node = Lone(FIVE, image=image(3, term=1))
    node.wait(0.2)
    for vote in (VoteReply(2, True, 1), VoteGranted(2)):
        node.feed("b", vote)
        node.feed("c", vote)
    for peer in "bcd":
        node.feed(peer, AppendReply(2, True, 4))  # they work, but lack its first entry
    ask(node, "e")
    assert node.raft.voters == FIVE


def test_a_request_that_comes_late_changes_nothing() -> None:
    node = leader()
    ask(node, "e")
    node.ack("b")
    node.ack("c")
    node.feed("b", ChangeRequest("d", False, 0))
    assert node.raft.voters == tuple("abcd")


def test_a_voter_hears_of_its_removal_once_that_is_committed() -> None:
    node = leader()
    ask(node, "e")
    assert "e" not in dict(sent_in(node.last))
    assert not node.last.early, "the leader's own disk has it first"
    node.ack("b")
    node.ack("c")
    assert "e" in dict(sent_in(node.last))


def test_a_learner_is_proven_before_it_votes() -> None:
    node = leader(("a",))
    node.turn(lambda: node.core.set_link("b", True))

    def acknowledge(nonce: int) -> None:
        node.feed("b", AppendReply(node.raft.term, True, node.raft.log.last_index + 1, nonce))

    acknowledge(NONCE)
    heartbeat = AppendReply(node.raft.term, True, node.raft.log.last_index + 1, NONCE)
    assert node.core.receive_heartbeat("b", heartbeat) == [], "it needs no turn"
    assert not node.raft.log.special, "a learner that stays one needs no proof"
    ask(node, "b", votes=True)
    acknowledge(NONCE)
    node.turn()
    ask(node, "b", votes=True)
    assert (node.raft.voters, len(node.raft.log.special)) == (("a",), 1)
    acknowledge(0)
    ask(node, "b", votes=True)
    assert node.raft.voters == ("a", "b")


def test_a_learner_votes_for_one_whose_log_has_made_it_a_voter() -> None:
    node = Lone(("b",), image=image(3, term=1))
    node.turn(lambda: node.raft.hear("b", Membership((Voter("a"), Voter("b")), 1, 4)))
    assert node.feed("b", PreVote(2, 4, 1)) == [VoteReply(2, True, 1)]


def test_a_follower_goes_by_a_membership_before_it_is_committed() -> None:
    node = Lone(image=image(3, term=1))
    entry = membership_entry(Membership((Voter("a"), Voter("b")), 1, 4))
    node.feed("b", Append(1, 3, 1, 3, [(entry, 4, 1)]))
    assert node.raft.voters == ("a", "b")


def test_there_are_at_most_seven_voters() -> None:
    assert not change_refusal("abcdef", "abcdefg", "g", votes=True)
    assert "at most 7" in change_refusal("abcdefg", "abcdefgh", "h", votes=True)


async def test_a_removed_voter_comes_back_empty_at_another_address(tmp_path: Path) -> None:
    """The others, a learner among them, keep its former address in their flags."""
    cluster = LiveCluster(tmp_path, "a", "b", "c")
    await cluster.start_all()
    learner = await cluster.start("x", at=free_addresses("x")["x"])
    await cluster.commit(b"first")
    await cluster.kill("c")
    await cluster.leader()
    await learner.node.change_voters("c", votes=False, timeout_s=10)
    shutil.rmtree(tmp_path / "c")
    flags, cluster.addresses = cluster.addresses, {name: cluster.addresses[name] for name in "ab"}
    moved = await cluster.start("c", at=free_addresses("c")["c"])
    await moved.node.change_voters("c", votes=True, timeout_s=10)
    at, cluster.addresses = learner.links.listen, flags
    await cluster.kill("x")
    await cluster.start("x", at=at)
    assert await moved.node.transfer_leadership("c", 10) == "c"
    await cluster.commit(b"second")
    await cluster.close()


@pytest.mark.parametrize(
    ("peer", "revived", "stops"), [("b", False, True), ("x", True, True), ("x", False, False)]
)
def test_a_stranger_with_the_log_of_a_restored_backup_stops_nobody(
    peer: str, revived: bool, stops: bool
) -> None:
    """A host of a drill joins the real cluster afterwards, and still has its directory."""
    node = leader()
    later = Membership((Voter("drill"),), 1, 3, timeline=7, revived=revived)
    with pytest.raises(Diverged) if stops else contextlib.nullcontext():
        node.raft.hear(peer, later)
    assert not node.raft.is_outdated()
