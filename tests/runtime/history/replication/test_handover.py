"""In a large cluster the voters end up with all history, and learners with only their own."""

from __future__ import annotations

import asyncio
import random
import shutil
from pathlib import Path

import pytest

from distroml.model.levels import Feature
from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.replication import handover, service, sync
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.spec import FEW_HOSTS
from tests.runtime.history.histories import JOB, Cluster, content, key, lines, originate

LARGE = FEW_HOSTS + 1


def large(directory: Path, voters: str = "abc", learners: str = "xy", **more) -> Cluster:
    """A few nodes of a large cluster."""
    cluster = Cluster(directory, voters + learners, voters=voters, **more)
    cluster.nodes = LARGE
    return cluster


def holders(cluster: Cluster, stream: StreamKey, count: int) -> str:
    stores = cluster.stores.items()
    return "".join(sorted(name for name, store in stores if store.span(stream)[1] == count))


def lose_disk(cluster: Cluster, name: str) -> None:
    cluster.crash(name)
    shutil.rmtree(cluster.directory / name)
    cluster.start(name)


def write_jobs(cluster: Cluster, name: str, count: int) -> list[StreamKey]:
    streams = [key(job_id=f"{name}-{number}") for number in range(count)]
    cluster.known.update(stream.job_id for stream in streams)
    for stream in streams:
        originate(cluster, name, stream, 2)
    cluster.step()
    return streams


@pytest.mark.parametrize(
    ("level", "nodes", "expected"),
    [
        (Feature.HISTORY_PLACEMENT, LARGE, "abcx"),
        (Feature.HISTORY_PLACEMENT, LARGE - 1, "abcxy"),
        (Feature.HISTORY_PLACEMENT - 1, LARGE, "abcxy"),
    ],
)
def test_who_keeps_what_a_learner_writes(tmp_path, level, nodes, expected):
    cluster = large(tmp_path)
    cluster.level, cluster.nodes = level, nodes
    originate(cluster, "x", key(), 5)
    cluster.run(10)
    assert holders(cluster, key(), 5) == expected


def test_nothing_new_is_sent_before_the_upgrade_is_finished(tmp_path, monkeypatch):
    cluster, sent, encode = large(tmp_path), set(), sync.encode
    cluster.level = Feature.HISTORY_PLACEMENT - 1
    monkeypatch.setattr(sync, "encode", lambda message: sent.add(type(message)) or encode(message))
    originate(cluster, "x", key(), 5)
    for _ in range(50):
        assert not cluster.replicators["a"].is_handed_over("x")
        cluster.step()
    assert sync.Records in sent
    assert sent.isdisjoint({sync.Announce, sync.Confirm, sync.AskHandedOver, sync.HandedOver})


def test_learners_add_nothing_to_the_traffic_at_rest(tmp_path):
    sent = []
    for learners in ("x", "stuvwxyz"):
        cluster = large(tmp_path / learners, learners=learners)
        for number, name in enumerate(learners):
            for rank in range(10):
                originate(cluster, name, key(10 * number + rank), 3)
        cluster.run(10)
        before = cluster.wire.sent_bytes
        cluster.run(10.5 * service.COMPARE_EVERY_S)
        sent.append(cluster.wire.sent_bytes - before)
    assert sent[0] == sent[1] > 0


def test_what_a_learner_wrote_alone_arrives_after_its_restart(tmp_path):
    cluster = large(tmp_path)
    for voter in "abc":
        cluster.wire.set_link("x", voter, up=False)
    streams = write_jobs(cluster, "x", 40)
    cluster.crash("x")
    cluster.wire.cut.clear()
    cluster.start("x")
    cluster.run_until(
        lambda: all(holders(cluster, one, 2) == "abcx" for one in streams), "the voters have all"
    )


def test_a_sole_voter_that_lost_its_disk_gets_history_back_from_the_learners(tmp_path):
    cluster = large(tmp_path, voters="a")
    originate(cluster, "x", key(0), 5)
    originate(cluster, "y", key(1), 5)
    cluster.run(10)
    lose_disk(cluster, "a")
    cluster.run(10)
    assert [holders(cluster, key(rank), 5) for rank in (0, 1)] == ["ax", "ay"]


def test_a_former_voter_hands_over_what_only_it_has(tmp_path):
    cluster = large(tmp_path, voters="a")
    streams = write_jobs(cluster, "x", 10)
    cluster.run(1)
    cluster.crash("x")
    cluster.wire.set_voters("y")
    assert cluster.replicators["a"].awaits_confirmation
    cluster.run_until(lambda: not cluster.replicators["a"].awaits_confirmation, "the handover")
    assert {holders(cluster, one, 2) for one in streams} == {"ay"}


async def test_a_voter_that_lost_its_disk_knows_that_it_is_behind_until_it_has_all(tmp_path):
    cluster = large(tmp_path)
    cluster.stores["x"].append(key(), 0, [b"x" * 60_000] * 30)
    cluster.run(5)
    cluster.crash("x")
    for name in "ab":
        lose_disk(cluster, name)
    voter, was_behind = cluster.replicators["a"], False
    reading = asyncio.create_task(voter.caught_up(JOB))
    async with asyncio.timeout(30):
        while not reading.done():
            cluster.step(0.001, deliveries=1)
            await asyncio.sleep(0.001)
            was_behind |= voter.is_behind(JOB)
    assert was_behind
    assert not voter.is_behind(JOB)
    assert cluster.stores["a"].span(key()) == (0, 30)


def test_learners_catch_up_when_the_cluster_shrinks_and_keep_that_when_it_grows(tmp_path):
    cluster = large(tmp_path)
    originate(cluster, "x", key(), 5)
    cluster.run(5)
    cluster.nodes = LARGE - 1
    cluster.run(5)
    assert holders(cluster, key(), 5) == "abcxy"
    cluster.nodes = LARGE
    originate(cluster, "x", key(), 5)
    cluster.run(5)
    assert (holders(cluster, key(), 5), holders(cluster, key(), 10)) == ("y", "abcx")


def test_a_voter_that_restarts_opens_few_jobs_at_a_time_for_announcements(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "MAX_OPENS", 2)
    cluster = large(tmp_path, voters="a", learners="stuvwxyz")
    streams = [one for name in "stuvwxyz" for one in write_jobs(cluster, name, 2)]
    cluster.crash("a")
    cluster.start("a")
    cluster.step()
    assert sum(cluster.stores["a"].is_in_memory(one.job_id) for one in streams) == 2
    cluster.run(60)
    before = cluster.wire.sent_bytes
    cluster.run(10)
    assert cluster.wire.sent_bytes == before, "all is confirmed"


def test_a_voter_that_was_silent_for_many_streams_gets_them_all(tmp_path, monkeypatch):
    monkeypatch.setattr(handover, "MAX_WRITTEN", 4)
    cluster = large(tmp_path)
    cluster.run(1)
    cluster.wire.loss = 1.0
    streams = write_jobs(cluster, "x", 12)
    cluster.wire.loss = 0.0
    cluster.run(30)
    assert {holders(cluster, one, 2) for one in streams} == {"abcx"}


# --- whether a node may go -------------------------------------------------------------------------------------


def is_handed_over_within(cluster: Cluster, seconds: float) -> bool:
    end = cluster.now + seconds
    while cluster.now < end and not cluster.replicators["a"].is_handed_over("x"):
        cluster.step()
    return cluster.replicators["a"].is_handed_over("x")


@pytest.mark.parametrize("nodes", [5, LARGE])
def test_a_node_has_handed_over_once_a_majority_has_all(tmp_path, nodes):
    cluster = large(tmp_path)
    cluster.nodes = nodes
    for voter in "bc":
        cluster.crash(voter)
    streams = write_jobs(cluster, "x", 40)
    assert not is_handed_over_within(cluster, 10)
    cluster.start("b")
    assert is_handed_over_within(cluster, 10)
    assert all({"a", "b"} <= set(holders(cluster, one, 2)) for one in streams)
    cluster.wire.loss = 1.0
    cluster.run(handover.ANSWER_VALID_S)
    assert not is_handed_over_within(cluster, 1), "an old answer does not count"


def test_a_node_that_does_not_know_all_jobs_yet_has_not_handed_over(tmp_path):
    cluster = large(tmp_path)
    cluster.known.clear()
    cluster.starting.add("x")
    originate(cluster, "x", key(), 5)
    assert not is_handed_over_within(cluster, 10)
    cluster.starting.clear()
    assert is_handed_over_within(cluster, 10), "the job was removed"


def test_what_the_voters_have_evicted_is_not_waited_for(tmp_path):
    cluster = large(tmp_path, limits=HistoryLimits(total_bytes=3000))
    cluster.known.add("big")
    originate(cluster, "x", key(), 10)
    cluster.run(1)
    originate(cluster, "y", key(job_id="big"), 200)
    cluster.run(1)
    assert cluster.stores["a"].evicted(JOB)
    cluster.crash("x")
    cluster.start("x")
    assert is_handed_over_within(cluster, 10)


# --- any schedule ----------------------------------------------------------------------------------------------


def strike(cluster: Cluster, chance: random.Random, generations: dict[str, int]) -> None:
    name, other = chance.sample(cluster.names, 2)
    action = chance.choice(["write"] * 5 + ["crash", "link", "voters", "size", "disk"])
    if name not in cluster.stores:
        cluster.start(name)
    elif action == "write":
        rank, job_id = cluster.names.index(name), chance.choice(sorted(cluster.known))
        originate(cluster, name, key(rank, generations[name], job_id=job_id), chance.randint(1, 20))
    elif action == "crash":
        cluster.crash(name)
    elif action == "link":
        cluster.wire.set_link(name, other, up=chance.random() < 0.5)
    elif action == "voters":
        cluster.wire.set_voters(cluster.wire.voters ^ {name} or {other})
    elif action == "size":
        cluster.nodes = chance.choice((LARGE - 1, LARGE))
    else:
        lose_disk(cluster, name)
        generations[name] += 1


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(12))
def test_under_any_faults_the_voters_get_all_that_is_left_on_any_disk(tmp_path, seed):
    chance, cluster = random.Random(seed), large(tmp_path, seed=seed)
    cluster.known.update(("job-2", "job-3"))
    cluster.wire.loss, cluster.wire.doubling, cluster.wire.reorder = 0.5, 0.2, True
    generations = dict.fromkeys(cluster.names, 1)
    for _ in range(60):
        strike(cluster, chance, generations)
        cluster.step(chance.uniform(0.05, 1.5), deliveries=chance.randint(0, 40))
    cluster.wire.cut.clear()
    for name in set(cluster.names) - cluster.stores.keys():
        cluster.start(name)
    cluster.nodes = LARGE
    cluster.step()
    longest: dict[StreamKey, int] = {}
    for store in cluster.stores.values():
        for stream, head in store.heads().items():
            longest[stream] = max(head, longest.get(stream, 0))
    assert longest

    def has_all(name: str, heads: dict[StreamKey, int]) -> bool:
        return all(cluster.stores[name].span(one)[1] >= head for one, head in heads.items())

    voters = sorted(cluster.wire.voters)
    if leaving := min(set(cluster.names) - set(voters), default=None):
        held, asker = cluster.stores[leaving].heads(), cluster.replicators[voters[0]]
        cluster.run_until(lambda: asker.is_handed_over(leaving), "the handover", 300)
        assert sum(has_all(voter, held) for voter in voters) > len(voters) // 2
    cluster.run_until(lambda: all(has_all(one, longest) for one in voters), "all arrived", 600)
    for job_id in cluster.known:
        for first, records in content(cluster.stores[voters[0]], job_id).values():
            assert (first, records) == (0, lines(0, len(records)))
