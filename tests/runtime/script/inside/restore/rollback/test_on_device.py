"""A copy that overlaps the next step never gives a wrong snapshot, whatever that step changes and when."""

import json

import pytest

from tests.standin import Host
from tests.standin.running import run_on

pytestmark = pytest.mark.integration

LATE = {
    "plain": 10,
    "by-hand": 8,
    "no-optimizer": 0,
    "thaws": 10,
    "races": 10,
    "captures": 10,
    "logs": 9,
    "cannot-pin": 0,
    "in-parts": 10,
    "swaps": 10,
    "offloads": 10,
    "frees": 10,
    "reads-gradient": 10,
    "accumulates": 10,
}
"""The number of tensors whose copy may last until the update: three weights with two moments each, and their average."""

SPOILING = "thaws", "races", "swaps", "frees", "reads-gradient", "accumulates"
"""The habits for which the last snapshot must give way to the one before."""


@pytest.fixture(scope="module")
def printed(tmp_path_factory):
    return run_on(Host(tmp_path_factory.mktemp("host"), 1), f"{__package__}.on_device", *LATE)


@pytest.mark.parametrize("habit", LATE)
def test_a_restart_ends_with_the_undisturbed_bits(printed, habit):
    outcome = json.loads(printed.splitlines()[-1])[habit]
    assert outcome["same"]
    assert outcome["resumed"] == (7 if habit in SPOILING else 9)
    later = 0 if habit == "captures" else LATE[habit]
    assert outcome["late"] == [0, 0, LATE[habit], later, later]
    assert any(outcome["waits"][2:]) == (habit in ("logs", "cannot-pin"))


def test_gradients_that_the_next_step_drops_unread_are_not_copied(printed):
    outcomes = json.loads(printed.splitlines()[-1])
    assert outcomes["plain"]["copied"][1:] == [15, 12, 12, 12]
    assert outcomes["by-hand"]["copied"][1:] == [15] * 4


def test_memory_that_cannot_be_pinned_is_reported_once_by_each_start(printed):
    assert printed.count("cannot be pinned") == 2
