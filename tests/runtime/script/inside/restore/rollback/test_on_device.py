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
}
"""The number of tensors whose copy may last until the update: three weights with two moments each, and their average."""


@pytest.fixture(scope="module")
def printed(tmp_path_factory):
    return run_on(Host(tmp_path_factory.mktemp("host"), 1), f"{__package__}.on_device", *LATE)


@pytest.mark.parametrize("habit", LATE)
def test_a_restart_ends_with_the_undisturbed_bits(printed, habit):
    outcome = json.loads(printed.splitlines()[-1])[habit]
    assert outcome["same"]
    assert outcome["resumed"] == (7 if habit in ("thaws", "races") else 9)
    later = 0 if habit == "captures" else LATE[habit]
    assert outcome["late"] == [0, 0, LATE[habit], later, later]
    assert any(outcome["waits"][2:]) == (habit in ("logs", "cannot-pin"))


def test_memory_that_cannot_be_pinned_is_reported_once_by_each_start(printed):
    assert printed.count("cannot be pinned") == 2
