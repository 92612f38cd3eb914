"""What timings mean, and how that is told."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.model.jobs.health import MAX_EVIDENCE_BYTES, Remedy, Suspect
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.slow import verdicts
from distroml.runtime.training.health.slow.suspicion import RankWorkload
from distroml.runtime.training.health.slow.verdicts import Finding, Pair, Reason, Timings
from distroml.runtime.training.step.notes import Pace

PAIR = Pair(Suspect(rank=2, node="b"), Suspect(rank=0, node="a"), Pace(), Pace())
SLOW = Timings(0.15, 0.05, 0.15, 0.05)


def told(*findings, moves=True):
    return verdicts.anomalies_of(findings, generation=1, step=9, moves=moves)


@pytest.mark.integration
@given(
    st.floats(0.02, 100),
    st.sampled_from([1, 1.6, 3, 20]),
    st.sampled_from([1, 1.6, 3, 20]),
    st.randoms(),
)
def test_host_and_data_are_told_apart_despite_noise(shard_s, host, data, rng):
    exact = (host * data, data, host, 1)
    times = Timings(*(shard_s * one * rng.uniform(1, 1.05) for one in exact))
    found = verdicts.from_timings(PAIR, 2, times)
    assert (found and found.reason) == (
        Reason.HOST if host > 1 else Reason.DATA if data > 1 else None
    )
    assert (found is not None and "heavy" in found.text) == (data > 1)


@pytest.mark.parametrize("at", range(4))
def test_one_slow_timing_among_the_four_shows_nothing(at):
    times = Timings(*(0.5 if one == at else 0.05 for one in range(4)))
    assert verdicts.from_timings(PAIR, 2, times) is None


def test_a_slow_host_is_told_with_both_times_and_what_follows():
    (anomaly,) = told(verdicts.from_timings(PAIR, 2, SLOW))
    assert (anomaly.kind, anomaly.remedy) == (FailureKind.SLOW_HOST, Remedy.MOVE)
    assert anomaly.suspects == (PAIR.suspect,)
    assert (
        "node b has a slow host: shard 2 takes 150 ms there and 50 ms on node a" in anomaly.reason
    )
    assert "It moves as soon as there is room" in anomaly.reason


def test_no_host_is_blamed_for_a_rank_that_was_slow_on_its_former_node():
    (anomaly,) = told(verdicts.from_timings(PAIR, 2, SLOW, former_node="c"))
    assert (anomaly.kind, anomaly.remedy, anomaly.suspects) == (
        FailureKind.SLOW_RANK,
        Remedy.NONE,
        (),
    )
    assert "as it did on node c" in anomaly.reason


@pytest.mark.integration
@given(st.text("abc", min_size=2, max_size=40), st.randoms())
def test_each_suspect_gets_a_punctual_rank_of_its_own_on_another_node_if_there_is_one(nodes, rng):
    seats = [RankWorkload(node, 1, rng.randrange(2)) for node in nodes]
    ranks, cut = rng.sample(range(len(nodes)), len(nodes)), rng.randrange(1, len(nodes))
    suspects, punctual = ranks[:cut], ranks[cut:]
    partners = verdicts.partners(suspects, punctual, seats)
    assert len(set(partners.values()) & set(punctual)) == len(partners)
    alike = {
        rank: [one for one in punctual if seats[one].role == seats[rank].role] for rank in suspects
    }
    assert (suspects[0] in partners) == bool(alike[suspects[0]])
    for rank, partner in partners.items():
        assert partner in alike[rank]
        assert nodes[partner] != nodes[rank] or {nodes[one] for one in alike[rank]} == {nodes[rank]}


def test_many_findings_make_one_bounded_anomaly_of_each_kind():
    suspects = [Suspect(rank=rank, node=f"{rank:063}") for rank in range(1024)]
    findings = [Finding(why, one, "slow", one.rank) for why in Reason for one in suspects]
    anomalies = told(*findings)
    assert len({one.key for one in anomalies}) == len(anomalies) == 3
    assert all(len(msgspec.msgpack.encode(one)) < MAX_EVIDENCE_BYTES for one in anomalies)
    assert findings[0].cause in verdicts.causes_in(anomalies)


def test_a_rank_that_keeps_up_under_another_number_has_work_of_its_own():
    posed = PAIR._replace(alias=verdicts.alias_for(0, [0, 1]))
    (anomaly,) = told(verdicts.from_timings(posed, 2, Timings(0.15, 0.05, 0.05, 0.05)))
    assert (anomaly.kind, anomaly.suspects) == (FailureKind.SLOW_RANK, ())
    assert "keeps up when it runs as rank 1" in anomaly.reason
    assert verdicts.from_timings(posed, 2, SLOW).reason is Reason.HOST
