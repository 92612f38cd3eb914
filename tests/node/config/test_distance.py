"""Which distances settings allow for, and that the manual's are those that the doctor advises."""

from __future__ import annotations

import pytest

from bench.distant_cluster import manual_flags
from distroml.consensus.raft.types import RaftSettings
from distroml.errors import ConfigError
from distroml.node.config.checked import detector_settings, link_limits, load, raft_settings
from distroml.node.config.distance import too_far
from distroml.node.config.settings import NodeSettings
from distroml.runtime.coordinator.monitoring.failure_detector import DetectorSettings

USUAL = NodeSettings()


def test_without_the_setting_nothing_waits_longer() -> None:
    raft, usual = raft_settings(NodeSettings(election_timeout_ms=5000)), RaftSettings()
    assert raft.pre_vote_retry_s == usual.pre_vote_retry_s
    assert raft.snapshot_stall_s == usual.snapshot_stall_s
    assert detector_settings(USUAL) == DetectorSettings()


def test_a_handshake_may_take_longer_where_a_link_may_be_silent_for_longer() -> None:
    """All hosts of a run dial the voters at once."""
    settings = (NodeSettings(link_timeout_ms=ms) for ms in (3000, 5000, 15_000))
    assert [link_limits(one).handshake_timeout_s for one in settings] == [2.0, 2.0, 6.0]


def test_the_manual_gives_what_the_doctor_advises() -> None:
    assert list(manual_flags()) == [50, 100, 150]
    for one_way_ms, flags in manual_flags().items():
        found = too_far(USUAL, {"a": None, "b": 0.001, "c": (2 * one_way_ms + 1) / 1000})
        assert found is not None
        assert (found.voter, found.allowed_ms, found.flags.split()) == ("c", 50, flags)


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"election_timeout_ms": 100, "heartbeat_ms": 20},
        {"election_timeout_ms": 5000},
        {"node_timeout_ms": 600},
    ],
)
def test_advice_is_accepted_and_ends_the_warning(given: dict[str, int]) -> None:
    before = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
    for round_trip_ms in (1, 19, 55, 56, 111, 166, 301, 440):
        measured = {"b": round_trip_ms / 1000}
        found = too_far(NodeSettings(**given), measured)  # type: ignore[arg-type]
        assert found or round_trip_ms <= 55
        if found:
            assert not too_far(load([*before, *found.flags.split()], {}).settings, measured)


def test_beyond_the_limit_no_flags_are_advised_and_nothing_is_said_of_the_unknown() -> None:
    found = too_far(USUAL, {"b": 0.6})
    assert found is not None
    assert found.advice.startswith("Move them closer")
    assert too_far(USUAL, {"a": None}) is None


@pytest.mark.parametrize(
    ("flags", "told"),
    [
        ("--round-trip-ms 300", r"election_timeout_ms \(300\) must be at least 1800"),
        ("--round-trip-ms 200 --election-timeout-ms 1200 --node-timeout-ms 900", "node_timeout_ms"),
        ("--round-trip-ms 401 --election-timeout-ms 9000", "round_trip_ms.*400"),
        ("--round-trip-ms=-1", "round_trip_ms"),
    ],
)
def test_timeouts_that_do_not_fit_the_round_trip_are_refused(flags: str, told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        load(flags.split(), {})
