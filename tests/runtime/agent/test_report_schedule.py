"""How often a node reports, and to whom."""

from __future__ import annotations

from collections import Counter

import pytest

from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.agent.report_schedule import SENT_PER_S, Recipients, regular_interval_s
from distroml.runtime.coordinator.monitoring.failure_detector import DetectorSettings, for_size
from tests.builders import Log, form, members, node, submit

VOTERS = {"a", "b", "c"}
IDLE = NodeReport(node="a", incarnation=1, sequence=1, at=0.0, slots=1)


def peers(learners):
    return ["b", "c", *(f"l{number}" for number in range(learners))]


@pytest.mark.parametrize(
    ("setting_s", "nodes", "timeout_s", "expected_s"),
    [(0.2, 3, 3, 0.2), (0.2, 16, 3, 0.2), (0.2, 32, 3, 0.4), (0.2, 1000, 3, 0.6), (0.2, 1000, 1.5, 0.3), (1, 1000, 3, 1)],
)  # fmt: skip
def test_many_nodes_report_less_often(setting_s, nodes, timeout_s, expected_s):
    assert regular_interval_s(setting_s, nodes, timeout_s) == expected_s


@pytest.mark.parametrize("timeout_s", [3.0, 60.0])
@pytest.mark.parametrize("nodes", [3, 1024, 10**6])
def test_no_number_of_nodes_makes_one_suspect(nodes, timeout_s):
    suspect_s = for_size(DetectorSettings(silence_s=timeout_s), nodes).suspect_silence_s
    assert 1.5 * regular_interval_s(0.2, nodes, timeout_s) < suspect_s < timeout_s


def test_in_a_small_cluster_every_peer_gets_every_report():
    recipients = Recipients()
    for _ in range(3):
        assert list(recipients.of(IDLE, peers(16), VOTERS, Log().state, 0.0)) == peers(16)


@pytest.mark.parametrize("interval_s", [0.001, 0.2, 0.6])
def test_many_learners_take_turns_however_often_a_voter_reports(interval_s):
    recipients, state, got = Recipients(), Log().state, Counter()
    reports = round(3 / interval_s)
    for number in range(reports):
        got.update(recipients.of(IDLE, peers(500), VOTERS, state, number * interval_s))
    assert got.pop("b") == got.pop("c") == reports
    assert len(got) == 500
    assert sum(got.values()) <= 4 * SENT_PER_S


@pytest.mark.parametrize(
    ("level", "keys", "notice_s", "is_told"),
    [(18, {}, None, False), (18, {"g1/0": b""}, None, True), (19, {"g1/0": b""}, None, False), (19, {}, 30.0, True)],
)  # fmt: skip
def test_keys_and_notices_reach_the_other_ranks_at_once(level, keys, notice_s, is_told):
    """From level 19 on, the leader relays the keys."""
    log, recipients = Log(level=level), Recipients()
    for command in (node("a"), node("l499"), submit(), form("job-1", 1, members("a", "l499"))):
        log.ok(command)
    fact = WorkerFact(
        job_id="job-1", run_id="run-job-1", generation=1, rank=0, phase=WorkerPhase.CONNECTING, rendezvous=keys
    )  # fmt: skip
    report = NodeReport(
        node="a", incarnation=1, sequence=1, at=0.0, slots=1, workers=(fact,), notice_s=notice_s
    )
    recipients.of(IDLE, peers(500), VOTERS, log.state, 0.0)
    told = recipients.of(report, peers(500), VOTERS, log.state, 0.0)
    assert told == ["b", "c", "l499"][: 2 + is_told]
