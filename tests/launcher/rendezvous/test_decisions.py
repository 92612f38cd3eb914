"""When launchers found a run or join one, and who votes; in virtual time."""

import functools
from string import ascii_lowercase

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.errors import ConfigError
from distroml.launcher.rendezvous.knowledge import Quorum, RendezvousState
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.notes import ContactFile, VoterCache
from distroml.launcher.rendezvous.options import beyond_limits, options_of
from distroml.launcher.rendezvous.quorum.census import Census
from distroml.launcher.rendezvous.quorum.labels import contact_in, labels_of, location_in
from distroml.launcher.rendezvous.quorum.voters import before_leaving, next_change
from distroml.launcher.rendezvous.uniqueness import command_of, common_to, differing_word
from distroml.model.nodes.locations import NOWHERE, Location
from distroml.spec.frameworks.torchrun import parse
from distroml.spec.node_labels import parse_labels
from tests.launcher.launches import until

C10D = "--rdzv-backend c10d --rdzv-endpoint a --nnodes"


def options(words, **variables):
    return options_of(parse([*words.split(), "train.py"], variables))


def launcher(name, words=f"{C10D} 2", former=None, lost_job="", ranks=2, command="train.py", at=0):
    """The first letter of its name is its host. That of ``a`` listens at the endpoint."""
    asked = options(words)
    peer = Peer(name=name, host=name[0], ranks=ranks, node_rank=asked.node_rank, started_at=at)
    digests = command_of(command.split(), peer.host, b"")
    status = Status(peer=peer, terms=asked.terms, command=digests, lost_job=lost_job)
    known = RendezvousState(asked, status, former)
    if peer.host == "a":
        known.listen(at)
    return known


def gather(first, *others, seconds=range(4)):
    """Let the others call the first, and return the run that it has then."""
    for now in seconds:
        for other in others:
            other.endpoint_replied(first.answer(other.status, now), now)
        first.advance(f"run-of-{first.status.peer.name}", now, now)
    return first.status.run


def observe(member, voters, now, size=None, hosts=None):
    hosts = hosts or "abcde"[: size or len(voters)]
    census = Census([{"name": name, "status": "ALIVE"} for name in hosts])
    member.observe(voters, Quorum(set(hosts), census), now)


def running(hosts="abc", words=f"{C10D} 2", voters=None, command="train.py"):
    """Return the members of a run that has had a quorum until second 4."""
    is_static = "c10d" not in words
    members = [
        launcher(name, f"{words} --node-rank {rank}" if is_static else words, command=command)
        for rank, name in enumerate(hosts)
    ]
    gather(*members)
    for one in members:
        one.update(generation=1)
        observe(one, voters or hosts, 4, len(hosts))
    gather(*members, seconds=[4])
    return members


def stranded(member, *newcomers, seconds, gone=()):
    """Let a member lose its quorum and hear only newcomers. Return whether it has revived the run."""
    member.observe((), None, seconds[0])
    for peer in gone:
        member.peer_replied(peer.status.peer, None, seconds[0])
    return gather(member, *newcomers, seconds=seconds).revivals == 1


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
    earlier, later = (
        launcher(name, "--nnodes 3 --node-rank 1", at=n) for n, name in enumerate("bc")
    )
    gather(first, earlier)
    gather(first, later, *[earlier] * both_live, seconds=range(4, 9))
    assert ("--node-rank 1 was also given on b" in later.error) is both_live
    assert not earlier.error


def test_a_restarted_first_host_joins_the_living_run_although_it_could_found_one():
    _, voter, _ = running()
    first, new = launcher("a2"), launcher("d")
    assert not gather(first, new, seconds=[0, 1])
    assert not gather(first, new, voter, seconds=[1.2, 2])
    assert voter.status.peer in first.contacts(2)
    first.peer_replied(voter.status.peer, voter.answer(first.status, 5), 5)
    assert first.status.run.cluster_id == "run-of-a"


def test_a_restarted_first_host_with_other_options_is_the_one_to_leave():
    first = launcher("a2", f"{C10D} 1:2")
    assert not gather(first, running()[1], seconds=range(40))
    assert "--nnodes is 1:2 here but 2 there" in first.error


def test_no_run_is_founded_while_another_holds_an_election():
    _, voter, _ = running()
    voter.observe((), None, 4)
    assert not gather(launcher("a2"), launcher("d"), voter)


@pytest.mark.parametrize(
    ("voters", "is_lost"), [("a", True), ("ab", True), ("abc", False), ("abcd", False)]
)
def test_a_voter_whose_address_is_not_known_yet_counts_for_the_quorum(voters, is_lost):
    first, second = running("ab")
    observe(second, voters, 5)
    second.peer_replied(first.status.peer, None, 6)
    assert second.gone == ["a"]
    assert second.is_majority_gone is is_lost


def test_a_host_that_was_cut_off_founds_no_run_until_the_others_are_known_to_be_gone():
    former = running()[0].status.run
    first, new = launcher("a2", former=former, lost_job="run-of-a"), launcher("d")
    assert not gather(first, new)
    assert first.waits_for.startswith("an answer from a, b, c")
    for voter in former.voters[:2]:
        first.peer_replied(voter, None, 4)
    assert gather(first, new, seconds=[4]).cluster_id == "run-of-a2"


def test_a_host_that_missed_the_end_does_not_run_the_job_again():
    former = running()[0].status.run
    first = launcher("a2", f"{C10D} 1:3", former, lost_job="run-of-a")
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
    asked, member = options(f"--master-addr {endpoint}"), running()[0].status
    VoterCache(tmp_path, asked).keep(member)
    monkeypatch.setattr("socket.gethostname", lambda: "another-host")
    assert VoterCache(tmp_path, asked).read() == (
        replace(member.run, size=0) if is_shared else None
    )


@pytest.mark.parametrize(("nnodes", "named"), [("1:2", "ab"), ("2", "")])
def test_the_working_directory_leads_to_a_run_that_could_exist_twice(tmp_path, nnodes, named):
    members = running("ab", f"{C10D} {nnodes}", voters="a")
    files = [ContactFile(tmp_path, member.options) for member in members]
    for file, member in zip(files, members, strict=True):
        file.keep(member.status)
    until(lambda: not named or files[0].read())
    new = RendezvousState(
        members[0].options,
        replace(members[0].status, peer=Peer(name="c", host="c", ranks=1), run=None),
        None,
        files[0].read(),
    )
    assert "".join(peer.name for peer in new.contacts(0)) == named
    files[1].remove()
    assert not list(tmp_path.iterdir())


def test_the_end_reaches_members_but_not_the_next_command():
    first, second, third = running()
    first.end(End(3, "it failed"))
    cut_off = launcher("d", former=first.status.run, lost_job="run-of-a")
    following = launcher("b2", former=first.status.run)
    gather(first, second, cut_off, following, seconds=[4, 5])
    assert second.status.end == cut_off.status.end == End(3, "it failed")
    assert (following.status.end, following.status.run, following.error) == (None, None, "")
    assert first.uninformed(5) == [third.status.peer.name]
    assert first.uninformed(60) == []


def test_ctrl_c_ends_the_wait_of_all_hosts_but_not_of_the_next_start():
    first, second, third = (launcher(name, f"{C10D} 4") for name in "abc")
    gather(first, second, third)
    second.end(End(1, "Ctrl-C", is_interrupt=True))
    again = launcher("b2", f"{C10D} 4")
    gather(first, second, third, again, seconds=[4])
    assert first.status.end == third.status.end == second.status.end
    assert again.status.end is None


@pytest.mark.parametrize(
    ("founders", "late", "differs"),
    [
        (["t.py --lr 1", "t.py --lr 1"], "t.py --lr 1", ""),
        (["t.py --lr 1", "t.py --lr 1"], "t.py --lr 2", "argument 2 of the script"),
        (["t.py --lr 1", "t.py --lr 1"], "t.py --lr 1 --resume", "argument 3 of the script"),
        (["t.py --lr 1", "t.py --lr 1"], "u.py --lr 1", "the script"),
        (["t.py --machine 0 -x", "t.py --machine 1 -x"], "t.py --machine 2 -x", ""),
        (
            ["t.py --machine 0 -x", "t.py --machine 1 -x"],
            "t.py --machine 2",
            "argument 3 of the script",
        ),
        (["t.py --log gpu-0.txt"], "t.py --log gpu-9.txt", ""),
        (["t.py -x --first", "t.py -x"], "t.py -x -y -z", ""),
    ],
)
def test_a_late_host_may_differ_only_where_the_first_hosts_do(founders, late, differs):
    commands = [command_of(one.split(), f"gpu-{n}.lan", b"") for n, one in enumerate(founders)]
    assert differing_word(command_of(late.split(), "gpu-9", b""), common_to(commands)) == differs


def test_another_command_waits_for_the_end_of_a_run_that_trains():
    first = running()[0]
    other = launcher("b2", command="other.py", at=5)
    gather(first, other, seconds=range(5, 9))
    assert (other.status.run, other.error, first.status.end) == (None, "", None)
    assert other.waits_for.endswith("another command (the script differs)")


def test_a_launcher_that_waited_for_another_command_does_not_join_its_next_start():
    other = launcher("b2", command="other.py", at=5)
    gather(running()[0], other, seconds=[5])
    assert not gather(launcher("a2", at=10), other, seconds=range(10, 20))


@pytest.mark.parametrize(("name", "ends"), [("a2", True), ("b2", False)])
def test_a_run_that_lacks_a_host_ends_only_if_its_remaining_one_is_started_anew(name, ends):
    first = running("ab", voters="a")[0]
    observe(first, "a", 20)
    gather(first, launcher(name, command="other.py", at=20), seconds=[20])
    assert bool(first.status.end) is ends


def test_a_node_rank_that_a_member_has_is_refused_and_that_of_a_dead_one_is_not():
    first, second = running("ab", "--nnodes 2", voters="a")
    twin, heir = (launcher(name, "--nnodes 2 --node-rank 1", at=5) for name in "cd")
    gather(first, twin, second, seconds=[5, 6, 7])
    assert "--node-rank 1 was also given on b" in twin.error
    gather(first, heir, seconds=[8])
    assert not heir.status.run
    gather(first, heir, seconds=[9, 10])
    assert heir.status.is_in(first.status.run)


def test_a_host_that_returns_leaves_its_node_rank_to_the_replacement():
    first, second = running("ab", "--nnodes 2", voters="a")
    second.observe((), None, 5)
    heir = launcher("c", "--nnodes 2 --node-rank 1", at=20)
    gather(first, heir, seconds=[20])
    heir.update(generation=2, has_ranks=True)
    observe(heir, "a", 21, 2)
    gather(first, second, heir, seconds=[22, 23, 24])
    assert second.error == "A launcher on c has taken over --node-rank 1."
    assert not heir.error


def test_the_younger_of_two_runs_yields_whichever_calls():
    older = running("abc", f"{C10D} 1:3")[1]
    younger = launcher("a2", f"{C10D} 1:3", at=10)
    assert gather(younger, seconds=range(10, 42))
    gather(younger, older, seconds=[42])
    assert younger.status.end.successor == older.status.run
    assert older.status.end is None


@pytest.mark.parametrize("words", ["--nnodes 2", f"{C10D} 2"])
def test_the_survivor_of_two_hosts_revives_the_run_once_the_voter_is_replaced(words):
    _, second = running("ab", words, voters="a")
    assert not stranded(second, seconds=range(5, 100))
    assert second.waits_for == "an answer from a, or for a replacement"
    assert not second.may_be_replaced(100), "the other host cannot train alone"
    assert stranded(second, launcher("c", words, at=100), seconds=[100])
    assert second.status.run.job_key == "run-of-a"


@pytest.mark.parametrize(
    ("has_exited", "noticed_s", "goes_on"),
    [(True, 5, True), (False, 5, False), (True, 30, False)],
    ids=["exited", "silent", "exited-while-cut-off"],
)
def test_a_survivor_goes_on_alone_only_if_the_voter_can_have_done_nothing(
    has_exited, noticed_s, goes_on
):
    first, second = running("ab", f"{C10D} 1:2", voters="a")
    seconds = range(noticed_s, 100)
    assert stranded(second, seconds=seconds, gone=[first] * has_exited) is goes_on
    assert second.may_be_replaced(seconds[-1]) is not has_exited


def test_a_last_change_of_the_voters_counts_although_the_node_has_no_leader():
    first, second = running("ab", f"{C10D} 1:2", voters="b")
    second.observe("ab", None, 5)
    assert stranded(second, seconds=range(5, 10), gone=[first])


def test_a_member_follows_a_revival_unless_it_has_seen_a_later_generation():
    members = running("abcde", f"{C10D} 1:5")
    heir, follower = members[1::2]
    late = running("abcde", f"{C10D} 1:5")[2]
    for one in (follower, late):
        one.observe((), None, 5)
    late.update(generation=2)
    new = launcher("a2", f"{C10D} 1:5", at=5)
    assert stranded(heir, follower, new, seconds=range(5, 12), gone=members[::2])
    gather(heir, follower, late, seconds=[12])
    assert follower.status.is_in(heir.status.run)
    assert late.status.end.successor == heir.status.run


def settled(decide, voters, alive):
    voters = set(voters)
    for _ in range(20):
        if not (change := decide(voters, alive)):
            return "".join(sorted(voters))
        voters = voters | {change.node} if change.votes else voters - {change.node}
        assert 2 * len(voters.intersection(alive)) > len(voters)
    pytest.fail("the voters keep changing")


@pytest.mark.parametrize(
    ("voters", "alive", "awaited", "expected"),
    [
        ("ab", "ab", "", "a"),
        ("b", "ab", "", "a"),
        ("b", "abc", "", "abc"),
        ("abc", "bc", "", "b"),
        ("abc", "bc", "a", "abc"),
        ("abc", "bcd", "", "bcd"),
        ("abc", "abcde", "", "abcde"),
        ("a", "abcdefghijklmnopq", "", "aeimq"),
        ("abcde", "abcdefghijklmnopq", "", "aeknq"),
        ("abcde", "bcdf", "", "bcd"),
    ],
)
def test_voters_follow_the_living_hosts(voters, alive, awaited, expected):
    decide = functools.partial(next_change, awaited=set(awaited), endpoint="a", leader="b")
    assert settled(decide, voters, dict.fromkeys(alive, NOWHERE)) == expected


@given(
    st.lists(st.sampled_from("123456"), min_size=5, max_size=26), st.randoms(use_true_random=False)
)
def test_voters_come_to_rest_in_as_many_racks_as_possible(racks, draw):
    alive = {name: Location(rack=rack) for name, rack in zip(ascii_lowercase, racks, strict=False)}
    decide = functools.partial(next_change, awaited=set(), endpoint="a", leader="a")
    voters = settled(decide, {"a", *draw.sample(sorted(alive), 2)}, alive)
    assert len(voters) == 5
    assert len({alive[voter] for voter in voters}) == min(5, len(set(racks)))


@pytest.mark.parametrize(
    ("voters", "alive", "expected"),
    [("a", "ab", "b"), ("abc", "ab", "b"), ("abc", "abc", "abc"), ("a", "a", "a")],
)
def test_a_host_that_leaves_takes_no_quorum_with_it(voters, alive, expected):
    assert settled(functools.partial(before_leaving, leaver="a"), voters, set(alive)) == expected


@pytest.mark.parametrize(
    ("words", "ranks", "named"),
    [
        (f"{C10D} 1024", 8, ""),
        (f"{C10D} 1:100000", 8, ""),
        (f"{C10D} 1025", 8, "8,200 ranks, but a run can have at most 8,192"),
        (f"{C10D} 2000", 1, "2,000 hosts, but a run can have at most 1,280"),
        ("--nnodes 1:2000", 1, "2,000 hosts"),
        ("--nnodes 2 --node-rank 1280", 1, "--node-rank is 1280"),
    ],
)
def test_only_what_a_start_needs_counts_toward_the_limits(words, ranks, named):
    why = beyond_limits(options(words), ranks)
    assert named in why
    assert bool(why) is bool(named)


def test_hosts_whose_ranks_would_pass_the_limit_begin_as_spares():
    hosts = (launcher(name, f"{C10D} 1:3", ranks=4000) for name in "abc")
    run = gather(*hosts)
    assert (run.hosts, run.size, run.min_workers, run.workers) == (2, 3, 4000, 8192)


def test_a_full_run_refuses_a_further_host(monkeypatch):
    monkeypatch.setattr("distroml.launcher.rendezvous.knowledge.MAX_HOSTS", 3)
    first, late = running()[0], launcher("d")
    gather(first, late, seconds=[5])
    assert "already has 3 hosts" in late.error


def test_the_pace_follows_the_hosts_that_have_come_and_not_the_maximum():
    first, *others = (launcher(f"{'b' if n else 'a'}{n}", f"{C10D} 1:1000") for n in range(200))
    gather(first, others[0])
    assert others[0].pace.pause_s == 0.25
    gather(first, *others, seconds=range(4, 7))
    others[0].advance("", 7, 7)
    assert others[0].pace.pause_s == 200 / 64


def test_an_observer_is_not_admitted_but_is_told_the_end():
    first, second, third = running()
    observer = launcher("d")
    observer.update(is_leaving=True)
    gather(first, second, third, observer, seconds=[5])
    assert observer.status.run is None
    assert observer.hears_lost_job(5)
    first.end(End(0, "it finished"))
    gather(first, second, third, seconds=[6, 7])
    assert first.uninformed(7) == ["d"]
    gather(first, observer, seconds=[7, 8])
    assert (observer.status.end, first.uninformed(8)) == (first.status.end, [])


@pytest.mark.parametrize(
    ("address", "pattern", "labels", "expected"),
    [
        ("top.mid.s3.gpu-1", "switch.switch.switch.node", "", Location(switch="s3")),
        ("top.s[0-3].gpu-1.lan", "switch.switch.node", "", Location(switch="s-0-3")),
        ("..gpu-1", "switch.switch.node", "", NOWHERE),
        ("b7.gpu-1", "block.node", "", Location(rack="b7")),
        ("ring1:2.gpu-1", "ring:position.node", "", Location(switch="ring1")),
        ("gpu-1.lan", "node", "pool=a100", NOWHERE),
        ("b7.gpu-1", "block.node", "zone=west,rack=4", Location("west", "4")),
    ],
)
def test_failure_domains_come_from_the_user_or_from_slurm(address, pattern, labels, expected):
    environ = {"SLURM_TOPOLOGY_ADDR": address, "SLURM_TOPOLOGY_ADDR_PATTERN": pattern}
    assert location_in(environ | {"DISTROML_LABELS": labels}) == expected


@pytest.mark.parametrize(
    "address", ["10.0.0.7", "::1", "fd00::7", "gpu_1.lan", "a" * 64, "fe80::1%ib0"]
)
def test_a_launchers_address_travels_in_valid_labels_or_not_at_all(address):
    peer = Peer(name="a", host="a", ranks=1, address=address, port=7)
    found = contact_in(parse_labels(labels_of(peer)))
    assert found == (None if len(address) > 63 or "%" in address else peer.contact)
