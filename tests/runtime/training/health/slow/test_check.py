"""Real workers find out why one of them is slow, and change no bit by that."""

import pytest

from distroml.model.jobs.health import Remedy, RunHealth
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.slow.examination import ROUNDS
from distroml.runtime.training.health.slow.suspicion import LATE_STEPS
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed

pytestmark = pytest.mark.slow
SLEEPING = "tests.runtime.training.health.slow.sleeping:Adapter"
STEPS = 24


def sleeping(nodes, strategy="data_parallel", workers=None, mode=None, mesh=None, **options):
    return job(
        strategy,
        workers or len(nodes),
        entrypoint=SLEEPING,
        steps=STEPS,
        model_options={"nodes": nodes, **options},
        checkpointing={"enabled": False},
        resources={"min_workers": len(nodes)},
        distributed={"mesh": mesh},
        health={"slow_ranks": mode},
    )


def found_in(played):
    """All ranks report the same."""
    first, *others = (one.anomalies for one in played.ranks)
    assert all(one == first for one in others)
    return first


def find(agent, nodes, **options):
    return found_in(play(agent, sleeping(nodes, **options), nodes=nodes))


def blamed(anomaly):
    return sorted((one.rank, one.node) for one in anomaly.suspects)


def passes(agent, played):
    return agent.log(played.ranks[0]).count("pass of step")


@pytest.mark.integration("data_parallel")
@pytest.mark.parametrize("strategy", ["data_parallel", "zero", "fsdp", "hsdp"])
def test_a_slow_host_is_named_once_and_no_bit_changes(agent, strategy):
    played = play(agent, sleeping("abcd", strategy, slow_node="c"))
    (anomaly,) = found_in(played)
    assert (anomaly.kind, anomaly.remedy) == (FailureKind.SLOW_HOST, Remedy.MOVE)
    assert blamed(anomaly) == [(2, "c")]
    assert "heavy" not in anomaly.reason
    calm = undisturbed(agent, sleeping("abcd", strategy, until=0))
    assert (played.digest, passes(agent, calm), found_in(calm)) == (calm.digest, STEPS, [])


@pytest.mark.parametrize(
    ("nodes", "options", "suspects"),
    [
        ("ab", {"slow_node": "a"}, [(0, "a")]),
        ("aab", {"slow_node": "a"}, [(0, "a"), (1, "a")]),
        ("abc", {"slow_backward": "b"}, [(1, "b")]),
        ("aabb", {"slow_rank": 3}, [(3, "b")]),
        ("abc", {"slow_node": "c", "workers": 4}, [(2, "c")]),
        ("abc", {"slow_node": "a", "workers": 4}, [(0, "a")]),
        (
            "abcd",
            {"slow_node": "d", "strategy": "hybrid", "mesh": {"replica": 2, "pipeline": 2}},
            [(3, "d")],
        ),
        (
            "abcd",
            {"slow_node": "d", "strategy": "hybrid", "mesh": {"replica": 2, "tensor": 2}},
            [(3, "d")],
        ),
    ],
)
def test_a_slow_host_is_named_in_any_layout(agent, nodes, options, suspects):
    (anomaly,) = find(agent, nodes, **options)
    assert (anomaly.kind, blamed(anomaly)) == (FailureKind.SLOW_HOST, suspects)


@pytest.mark.integration("ab")
@pytest.mark.parametrize("nodes", ["ab", "abcd", "aaa"])
def test_heavy_data_blames_no_host(agent, nodes):
    (anomaly,) = find(agent, nodes, heavy_shard=1)
    assert (anomaly.kind, anomaly.remedy, anomaly.suspects) == (
        FailureKind.HEAVY_DATA,
        Remedy.NONE,
        (),
    )
    assert "has heavy data: shard 1 takes" in anomaly.reason


def test_a_slow_host_with_heavy_data_is_told_as_both(agent):
    (anomaly,) = find(agent, "abc", slow_node="b", heavy_shard=1)
    assert (anomaly.kind, blamed(anomaly)) == (FailureKind.SLOW_HOST, [(1, "b")])
    assert "Its data is heavy too" in anomaly.reason


def test_a_slow_host_and_heavy_data_elsewhere_are_told_apart(agent):
    found = {one.kind: one for one in find(agent, "abcd", slow_node="a", heavy_shard=3)}
    assert blamed(found.pop(FailureKind.SLOW_HOST)) == [(0, "a")]
    assert "shard 3" in found.pop(FailureKind.HEAVY_DATA).reason
    assert not found


@pytest.mark.parametrize(
    ("nodes", "options", "words"),
    [
        ("abc", {"slow_reading": "b"}, "rank 1 on node b is slow to read its samples"),
        ("abc", {"slow_update": "b"}, "rank 1 on node b is slow after the backward pass"),
        ("abc", {"slow_update": "b", "has_metrics": True}, "b is slow after the backward pass"),
        ("abc", {"logging_rank": 0}, "rank 0 on node a does more work"),
        ("abc", {"logging_rank": 2, "strategy": "local_sgd"}, "rank 2 on node c does more work"),
        ("aaa", {"slow_rank": 1}, "no other node has a rank to compare with"),
        ("ab", {"slow_node": "b", "opaque": True}, "No other rank can compute its shard"),
        ("ab", {"slow_node": "b", "local": True}, "No other rank can compute its shard"),
    ],
)
def test_other_causes_are_told_and_move_nothing(agent, nodes, options, words):
    (anomaly,) = find(agent, nodes, **options)
    assert (anomaly.kind, anomaly.remedy, anomaly.suspects) == (
        FailureKind.SLOW_RANK,
        Remedy.NONE,
        (),
    )
    assert words in anomaly.reason


def test_a_slowness_that_has_passed_makes_no_incident(agent):
    played = play(agent, sleeping("ab", slow_node="b", until=LATE_STEPS + 2))
    assert not found_in(played)
    assert passes(agent, played) < STEPS + 2 * ROUNDS


def test_a_rank_with_more_shards_is_not_examined(agent):
    played = play(agent, sleeping("abc", workers=4), nodes="abc")
    assert (found_in(played), passes(agent, played)) == ([], 2 * STEPS)


def test_report_moves_nothing(agent):
    (anomaly,) = find(agent, "ab", slow_node="b", mode="report")
    assert (anomaly.kind, anomaly.remedy) == (FailureKind.SLOW_HOST, Remedy.NONE)


def test_off_repeats_no_step(agent):
    played = play(agent, sleeping("ab", slow_node="b", mode="off"))
    assert (found_in(played), passes(agent, played)) == ([], STEPS)


def test_a_later_generation_does_not_repeat_a_finding(agent, monkeypatch):
    (anomaly,) = find(agent, "ab", heavy_shard=1)
    monkeypatch.setattr(agent, "health", RunHealth(slowness=(anomaly,)))
    assert not find(agent, "ac", heavy_shard=1)


def test_a_rank_asks_to_move_until_it_has_moved_once(agent, monkeypatch):
    (first,) = find(agent, "ab", slow_rank=1)
    monkeypatch.setattr(agent, "health", RunHealth(slowness=(first,)))
    (again,) = find(agent, "ab", slow_rank=1)
    assert (again.remedy, again.evidence) == (Remedy.MOVE, first.evidence)
    (anomaly,) = find(agent, "ac", slow_rank=1)
    assert (anomaly.kind, anomaly.remedy) == (FailureKind.SLOW_RANK, Remedy.NONE)
    assert "as it did on node b" in anomaly.reason
    assert anomaly.acquits


@pytest.mark.parametrize("exchange", [2, 5, 8])
def test_a_kill_during_an_examination_changes_no_bit(agent, exchange):
    kill = Kill(0, step=LATE_STEPS + 1, exchange=exchange)
    played = play(agent, sleeping("abc", slow_node="b"), kill)
    assert played.digest == undisturbed(agent, sleeping("abc", until=0)).digest
    assert played.steps_lost == [0]
