"""Files on hosts: balanced after any history, and no file moves between hosts that stay."""

from __future__ import annotations

import random
from collections import Counter

import numpy as np
import pytest
from msgspec.structs import replace

from distroml.consensus.state import ClusterState, decode_state, encode_state
from distroml.model import NodeStatus
from distroml.model import commands as c
from distroml.runtime.datasets.order.placement import place_files
from tests.builders import Log, drain, node


def hosts_of(state: ClusterState, files: int) -> list[str]:
    roster = state.roster.updated_for(state.nodes)
    return [roster.hosts[post] for post in place_files(files, len(roster.hosts), roster.vacant)]


def lose(name: str, incarnation: int = 1) -> c.SetNodeStatus:
    return c.SetNodeStatus(name=name, incarnation=incarnation, status=NodeStatus.LOST, reason="")


@pytest.mark.parametrize("files", [0, 1, 2, 7, 64, 1001])
def test_a_further_post_gets_the_smallest_share_and_nothing_else_moves(files: int) -> None:
    before = place_files(files, 1)
    for posts in range(2, 70):
        after = place_files(files, posts)
        assert np.ptp(np.bincount(after, minlength=posts)) <= 1
        assert after[after != before].tolist() == [posts - 1] * (files // posts)
        before = after


def test_one_host_of_a_thousand_takes_its_hundred_files_along() -> None:
    before, after = place_files(100_000, 1000), place_files(100_000, 1000, (417,))
    assert before[before != after].tolist() == [417] * 100
    assert set(np.bincount(after)) == {0, 100, 101}


def test_the_placement_is_the_same_in_all_versions() -> None:
    assert place_files(12, 4, (1,)).tolist() == [0, 0, 0, 3, 2, 2, 0, 2, 3, 3, 2, 3]


def test_without_a_host_there_is_no_placement() -> None:
    with pytest.raises(ValueError, match="no host to place 5 files on"):
        place_files(5, 2, (1, 0))


@pytest.mark.integration
@pytest.mark.parametrize("files", [5, 100, 997])
def test_after_any_history_only_the_files_of_the_host_that_comes_or_goes_move(files: int) -> None:
    chance, log, starts = random.Random(files), Log(), Counter[str]()
    log.ok(node("first"))
    alive, before = {"first"}, hosts_of(log.state, files)
    for _ in range(300):
        name = f"n{chance.randrange(16)}"
        starts[name] += name not in alive
        log.ok(lose(name, starts[name]) if name in alive else node(name, incarnation=starts[name]))
        alive ^= {name}
        after = hosts_of(decode_state(encode_state(log.state)), files)
        counts = Counter(dict.fromkeys(alive, 0))
        counts.update(after)
        assert counts.keys() == alive
        assert max(counts.values()) - min(counts.values()) <= 1
        assert all(name in (old, new) for old, new in zip(before, after, strict=True) if old != new)
        before = after
    assert len(log.state.roster.hosts) <= 17


def test_a_host_that_returns_has_its_files_again() -> None:
    log = Log()
    for name in "abcd":
        log.ok(node(name))
    before = hosts_of(log.state, 50)
    log.ok(drain("b"))
    assert "b" not in hosts_of(log.state, 50)
    log.ok(drain("b", undo=True))
    log.ok(node("c", incarnation=2))
    log.ok(node("voter", slots=0))
    assert hosts_of(log.state, 50) == before


def test_the_first_change_after_an_upgrade_moves_no_more_than_any_other() -> None:
    log = Log(level=6)
    for name in "dcba":
        log.ok(node(name))
    assert log.state.roster.hosts == ()
    log.state = replace(log.state, level=7)
    before = hosts_of(log.state, 50)
    log.ok(lose("a"))
    after = hosts_of(log.state, 50)
    assert {old for old, new in zip(before, after, strict=True) if old != new} == {"a"}
