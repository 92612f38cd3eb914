"""When launchers found a run or join one, and who votes; in virtual time."""

import pytest

from distroml.errors import ConfigError
from distroml.launcher.rendezvous.gathering import Gathering
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.notes import VoterCache
from distroml.launcher.rendezvous.options import options_of
from distroml.launcher.rendezvous.voters import before_leaving, next_change
from distroml.spec.frameworks.torchrun import parse

C10D = "--rdzv-backend c10d --rdzv-endpoint a --nnodes"


def options(words, **variables):
    return options_of(parse([*words.split(), "train.py"], variables))


def launcher(name, words=f"{C10D} 2", former=None, has_lost_run=False, ranks=2):
    """The first letter of its name is its host. That of ``a`` listens at the endpoint."""
    given = options(words)
    peer = Peer(name=name, host=name[0], ranks=ranks, node_rank=given.node_rank)
    known = RendezvousState(
        given, Status(peer=peer, terms=given.terms, has_lost_run=has_lost_run), former
    )
    if peer.host == "a":
        known.gathering = Gathering(given, 0)
    return known


def gather(first, *others, seconds=range(4)):
    for now in seconds:
        for other in others:
            other.endpoint_replied(first.answer(other.status, now), now)
        first.try_to_found(f"run-of-{first.status.peer.name}", now)
    return first.status.run


def running(hosts="abc", words=f"{C10D} 2"):
    members = [launcher(name, words) for name in hosts]
    gather(*members)
    for one in members:
        one.observe(hosts, 4)
    return members


@pytest.mark.parametrize(
    ("words", "endpoint"),
    [
        ("--master-addr gpu-1", "gpu-1:29500"),
        ("--master-addr fd00::1 --master-port 7", "[fd00::1]:7"),
        ("--master-addr gpu-1 --rdzv-endpoint gpu-2:7", "gpu-2:7"),
        ("--rdzv-backend c10d --master-addr gpu-1", "localhost:29400"),
        ("--rdzv-backend c10d --rdzv-endpoint [::1]", "[::1]:29400"),
    ],
)
def test_the_endpoint_is_that_of_torchrun(words, endpoint):
    assert str(options(words).endpoint) == endpoint


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("--rdzv-backend etcd", "--rdzv-backend etcd"),
        ("--rdzv-conf store_type=file", "store_type=file"),
        ("--rdzv-conf join_timeout=soon", "join_timeout"),
        ("--rdzv-conf read_timeout=inf", "read_timeout"),
        (f"{C10D} 2 --rdzv-conf is_host=maybe", "is_host"),
        ("--rdzv-endpoint gpu-1:0", "--rdzv-endpoint"),
        ("--local-addr a/b", "--local-addr"),
    ],
)
def test_an_unusable_option_is_named(words, named):
    with pytest.raises(ConfigError, match=named):
        options(words)


def test_an_elastic_run_begins_after_the_last_call():
    first, second = (launcher(name, f"{C10D} 2:4") for name in "ab")
    assert not gather(first, second, seconds=range(30))
    assert "2 of at most 4 are here" in second.waits_for
    run = gather(first, second, seconds=[30])
    assert (run.hosts, run.min_workers, run.workers) == (2, 4, 8)


def test_a_caller_that_has_died_is_not_counted():
    first, second, third = (launcher(name, f"{C10D} 3") for name in "abc")
    gather(first, second)
    assert not gather(first, third, seconds=range(10, 14))
    assert third.waits_for == "more hosts: 2 of 3 have come (a, c)"


def test_a_static_run_waits_for_each_node_rank_and_sums_their_ranks():
    a, b, spare = (launcher("abc"[n], f"--nnodes 2 --node-rank {n}", ranks=n + 1) for n in range(3))
    assert not gather(a, spare)
    assert spare.waits_for == "the hosts with --node-rank 1"
    run = gather(a, spare, b, seconds=[4])
    assert (run.workers, run.last_name, len(run.founders)) == (3, "b", 3)


@pytest.mark.parametrize("both_live", [True, False])
def test_a_node_rank_is_refused_only_while_another_launcher_has_it(both_live):
    first = launcher("a", "--nnodes 3")
    earlier, later = (launcher(name, "--nnodes 3 --node-rank 1") for name in "bc")
    gather(first, earlier)
    gather(first, later, *[earlier] * both_live, seconds=range(4, 9))
    assert ("--node-rank 1 was also given on b" in later.error) is both_live
    assert not earlier.error


def test_a_restarted_first_host_joins_the_living_run_although_it_could_found_one():
    _, voter, _ = running()
    first, new = launcher("a2"), launcher("d")
    assert not gather(first, new, seconds=[0, 1])
    assert gather(first, new, voter, seconds=[1.2, 2]).cluster_id == "run-of-a"


def test_a_restarted_first_host_with_other_options_is_the_one_to_leave():
    first = launcher("a2", f"{C10D} 1:2")
    assert not gather(first, running()[1], seconds=range(40))
    assert "--nnodes is 1:2 here but 2 there" in first.error


def test_no_run_is_founded_while_another_holds_an_election():
    _, voter, _ = running()
    voter.observe(None, 4)
    assert not gather(launcher("a2"), launcher("d"), voter)


@pytest.mark.parametrize(
    ("voters", "is_lost"), [("a", True), ("ab", True), ("abc", False), ("abcd", False)]
)
def test_a_voter_whose_address_is_not_known_yet_counts_for_the_quorum(voters, is_lost):
    first, second = running("ab")
    second.observe(voters, 5)
    second.peer_replied(first.status.peer, None, 6)
    assert second.gone == ["a"]
    assert second.is_majority_gone is is_lost


def test_a_host_that_was_cut_off_founds_no_run_until_the_others_are_known_to_be_gone():
    former = running()[0].status.run
    first, new = launcher("a2", former=former, has_lost_run=True), launcher("d")
    assert not gather(first, new)
    assert first.waits_for.startswith("an answer from a, b, c")
    for voter in former.voters[:2]:
        first.peer_replied(voter, None, 4)
    assert gather(first, new, seconds=[4]).cluster_id == "run-of-a2"


def test_a_host_that_missed_the_end_does_not_run_the_job_again():
    former = running()[0].status.run
    first = launcher("a2", f"{C10D} 1:3", former, has_lost_run=True)
    for voter in former.voters:
        first.peer_replied(voter, None, 0)
    assert not gather(first, seconds=range(60))


def test_a_note_holds_up_only_an_incomplete_set_of_hosts():
    first = launcher("a2", f"{C10D} 1:2", running()[0].status.run)
    assert not gather(first, seconds=range(60))
    assert gather(first, launcher("d", f"{C10D} 1:2"), seconds=[60])


@pytest.mark.parametrize(("endpoint", "is_shared"), [("gpu-1", True), ("localhost", False)])
def test_hosts_share_a_note_only_if_they_mean_the_same_endpoint(
    tmp_path, monkeypatch, endpoint, is_shared
):
    given, run = options(f"--master-addr {endpoint}"), running()[0].status.run
    VoterCache(tmp_path, given).keep(run)
    monkeypatch.setattr("socket.gethostname", lambda: "another-host")
    assert VoterCache(tmp_path, given).read() == (run if is_shared else None)


def test_the_end_reaches_members_but_not_the_next_command():
    first, second, third = running()
    first.end(End(3, "it failed"))
    cut_off = launcher("d", former=first.status.run, has_lost_run=True)
    following = launcher("b2", former=first.status.run)
    gather(first, second, cut_off, following, seconds=[4, 5])
    assert second.status.end == cut_off.status.end == End(3, "it failed")
    assert (following.status.end, following.status.run, following.error) == (None, None, "")
    assert first.uninformed(5) == [third.status.peer.name]
    assert first.uninformed(60) == []


def settled(decide, voters, alive, own):
    voters, alive = set(voters), set(alive)
    for _ in range(10):
        if not (change := decide(voters, alive, own)):
            return "".join(sorted(voters))
        voters = voters | {change.node} if change.votes else voters - {change.node}
        assert 2 * len(voters & alive) > len(voters)
    pytest.fail("the voters keep changing")


@pytest.mark.parametrize(
    ("voters", "alive", "expected"),
    [
        ("ab", "ab", "b"),
        ("b", "abc", "abc"),
        ("abc", "bc", "abc"),
        ("abc", "bcd", "bcd"),
        ("abc", "abcdefg", "abcde"),
        ("abcde", "bcdf", "bcd"),
    ],
)
def test_voters_follow_the_living_hosts(voters, alive, expected):
    assert settled(next_change, voters, alive, "b") == expected


@pytest.mark.parametrize(
    ("voters", "alive", "expected"),
    [("a", "ab", "b"), ("abc", "ab", "b"), ("abc", "abc", "abc"), ("a", "a", "a")],
)
def test_a_host_that_leaves_takes_no_quorum_with_it(voters, alive, expected):
    assert settled(before_leaving, voters, alive, "a") == expected
