"""Weights, state and large collectives go through the stand-in's GPUs, and leave the bits of an undisturbed run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from distroml.runtime.script.inside.restore.replay.recovery.holdings import OVER_GLOO
from tests.runtime.script.inside.restore.replay.collectives.test_recovery import Job
from tests.runtime.script.inside.restore.replay.ranks import Forkserver
from tests.runtime.script.inside.restore.replay.traps import ADOPTS, LIVE
from tests.standin import Host
from tests.warm.client import ROOT

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("script.py")
Start = Callable[..., Job]
Calm = Callable[..., str]
snapshots = pytest.mark.parametrize("environ", [{}, LIVE], ids=["copies", "live"])


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Forkserver]:
    with Forkserver(environ=Host(tmp_path_factory.mktemp("host"), 4).environ(ROOT)) as started:
        yield started


@pytest.fixture
def start(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    def start(size: int, *features: str, **environ: str) -> Job:
        folder = tmp_path_factory.mktemp("job")
        return jobs.enter_context(Job(server, folder, size, SCRIPT, *features, environ=environ))

    with ExitStack() as jobs:
        yield start


@pytest.fixture(scope="module")
def calm(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Calm:
    """Return the digest of an undisturbed run: on two ranks with plain torch, which adds more in another order."""

    @cache
    def digest(size: int, *features: str) -> str:
        folder = tmp_path_factory.mktemp("calm")
        with Job(server, folder, size, SCRIPT, *features, in_place=size > 2) as job:
            return job.digest()

    return digest


@pytest.mark.integration("live")
@snapshots
def test_kills_during_broadcasts_leave_the_bits_of_plain_torch(
    start: Start, calm: Calm, environ: dict[str, str]
) -> None:
    job = start(2, "collectives", **environ)
    traps = (1, "broadcast 1"), (0, "broadcast 2"), (1, "gradients 4"), (0, "end of 5")
    assert job.digest(*traps) == calm(2, "collectives")
    job.assert_replaced(len(traps))
    assert (ADOPTS in job.log, OVER_GLOO in job.log) == (bool(environ), False), job.log


def test_a_kill_during_the_first_broadcast_restarts_all_ranks(start: Start, calm: Calm) -> None:
    job = start(2)
    assert job.digest((0, "broadcast opening")) == calm(2)
    assert job.restarts == 1, job.log


def test_a_script_that_falls_back_gets_the_communicators_memory_back(
    start: Start, calm: Calm
) -> None:
    job = start(2, "falls_back")
    assert job.digest() == calm(2)
    assert job.generation == 1, job.log


def test_zeros_from_a_root_whose_link_has_failed_reach_no_buffer(start: Start, calm: Calm) -> None:
    job = start(2, "link_fails_in_broadcast")
    assert job.digest() == calm(2)
    job.assert_replaced(0)
    assert job.generation == 2


@snapshots
@pytest.mark.parametrize("victim", [0, 1, 2], ids=["source", "newcomer", "helper"])
def test_a_second_rank_dies_during_the_transfer(
    start: Start, calm: Calm, victim: int, environ: dict[str, str]
) -> None:
    job = start(3, **environ)
    assert job.digest((1, "gradients 3"), (victim, "round")) == calm(3)
    job.assert_replaced(2)
    assert OVER_GLOO not in job.log


def test_a_survivor_sends_its_state_from_its_exit_handler(start: Start, calm: Calm) -> None:
    job = start(2, "exits", **LIVE)
    assert job.digest((0, "save")) == calm(2)
    job.assert_replaced(1)
    assert OVER_GLOO not in job.log


def test_two_newcomers_form_a_chain(start: Start, calm: Calm) -> None:
    job = start(3, "collectives", **LIVE)
    assert job.digest((0, "end of 3"), (2, "end of 3")) == calm(3, "collectives")
    job.assert_replaced(2)


@pytest.mark.parametrize(("fault", "generations"), [("link-fails", 3), ("bit-flips", 2)])
def test_a_damaged_transfer_is_repeated(
    start: Start, calm: Calm, fault: str, generations: int
) -> None:
    job = start(2, fault, **LIVE)
    assert job.digest((1, "gradients 3")) == calm(2)
    job.assert_replaced(1)
    assert (job.generation, (job.folder / fault).exists()) == (generations, True)


@pytest.mark.parametrize(
    ("feature", "reason"),
    [
        ("full", "the GPU of rank 0 has no room"),
        ("runs_out", "the GPU of rank 0 has run out of memory"),
        ("subgroup", "DDP does not use the default process group"),
    ],
)
def test_gloo_remains_and_the_log_says_why(
    start: Start, calm: Calm, feature: str, reason: str
) -> None:
    job = start(2, feature, **LIVE)
    assert job.digest((1, "gradients 3")) == calm(2)
    job.assert_replaced(1)
    assert job.log.count(f"{OVER_GLOO}, since {reason}") == 1, job.log
