"""Ranks of ``train.py`` are killed; what they leave is compared with a calm run, on two ranks with plain torch's."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.script.inside.log import NOT_IN_PLACE
from tests.runtime.script.inside.restore.replay.features import LONG_STEP, UNCOVERED
from tests.runtime.script.inside.restore.replay.ranks import KILLS, RESTART, Forkserver, Ranks
from tests.runtime.script.inside.restore.replay.traps import ADOPTS, AT_RISK, COPIES, LIVE
from tests.standin import Host
from tests.warm.client import ROOT

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("train.py")
Start = Callable[..., Ranks]
Calm = Callable[..., list[Any]]


@pytest.fixture(scope="module")
def server() -> Iterator[Forkserver]:
    with Forkserver(["tests.runtime.script.inside.restore.replay.features"]) as started:
        yield started


@pytest.fixture
def start(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    with ExitStack() as jobs:
        yield lambda size, *features, **environ: jobs.enter_context(
            Ranks(server, tmp_path_factory.mktemp("job"), size, SCRIPT, *features, environ=environ)
        )


@pytest.fixture(scope="module")
def calm(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Calm:
    @cache
    def run(size: int, *features: str, **environ: str) -> list[Any]:
        folder = tmp_path_factory.mktemp("calm")
        # With more ranks, Gloo adds in another order.
        with Ranks(
            server, folder, size, SCRIPT, *features, environ=environ, in_place=size > 2
        ) as job:
            return results(job)

    return run


def results(job: Ranks, **kills: Any) -> list[Any]:
    job.finish(**kills)
    assert len({one.read_text() for one in job.folder.glob("name *")}) == 1
    return [json.loads(one.read_text()) for one in sorted(job.folder.glob("result *"))]


def assert_in_place(job: Ranks, processes: int) -> None:
    assert (job.restarts, job.started) == (0, processes), job.log
    assert NOT_IN_PLACE not in job.log


@pytest.mark.quick("plain")
@pytest.mark.parametrize("features", ["plain", "no_sync unused average", "views covered"])
def test_kills_leave_the_bits_of_plain_ddp(start: Start, calm: Calm, features: str) -> None:
    job = start(2, *features.split())
    traps = [
        (1, "top 0"),
        (0, "gradients 2"),
        (1, "after gradients 3"),
        (0, "update 5"),
        (1, "end of 7"),
    ]
    for rank, place in traps:
        job.trap(rank, place)
    assert results(job) == calm(2, *features.split())
    assert_in_place(job, 2 + len(traps))


@pytest.mark.integration("plain")
@pytest.mark.parametrize("features", ["plain", "no_sync unused", "views"])
def test_live_snapshots_leave_the_bits_of_plain_ddp(
    start: Start, calm: Calm, features: str
) -> None:
    job = start(2, *features.split(), **LIVE)
    traps = [
        (1, "top 1"),
        (0, "gradients 2"),
        (1, "after gradients 3"),
        (0, "update 5"),
        (0, "end of 6"),  # only here has the survivor certainly made its update
        (0, "adoption"),
        (1, "save"),
    ]
    for rank, place in traps:
        job.trap(rank, place)
    assert results(job) == calm(2, *features.split())
    assert_in_place(job, 2 + len(traps))
    assert ADOPTS in job.log
    assert COPIES not in job.log


@pytest.mark.parametrize("second", [(1, "replay"), (0, "transfer"), (0, "end of 3")], ids=str)
def test_live_snapshots_outlast_a_second_death(
    start: Start, calm: Calm, second: tuple[int, str]
) -> None:
    job = start(3, "groups", **LIVE)
    job.trap(1, "end of 3")
    job.trap(*second)
    assert results(job) == calm(3, "groups")
    assert_in_place(job, 5)


def test_live_snapshots_outlast_kills_at_random_moments(start: Start, calm: Calm) -> None:
    kills = max(4, KILLS)
    sizes = {"STEPS": str(8 * kills), "WIDTH": "320"}
    job = start(2, "no_sync", **sizes, **LIVE)
    assert results(job, kills=kills, seed=2, within_s=0.03) == calm(2, "no_sync", **sizes)
    assert job.kills
    assert_in_place(job, 2 + job.kills)
    assert COPIES not in job.log


@pytest.mark.parametrize(
    ("feature", "place", "restarts", "text"),
    [
        ("hidden_now", "top 4", 1, "sends other values"),
        ("hidden_later", "top 4", 1, "different weights"),
        ("average", "top 1", 0, "outside of the optimizer's step"),
        ("rank_1_reads_state", "top 5", 0, "uses its optimizer's state"),
        ("pruning", "top 2", 1, "for the first time"),
        ("pruning", "top 4", 0, "outside of the optimizer's step"),
    ],
)
def test_live_snapshots_never_give_a_wrong_result(
    start: Start, calm: Calm, feature: str, place: str, restarts: int, text: str
) -> None:
    job = start(2, feature, **LIVE, WIDTH="320")
    job.trap(1, place)
    assert results(job) == calm(2, feature, WIDTH="320")
    assert (job.restarts, text in job.log) == (restarts, True), job.log


@pytest.mark.parametrize("place", ["end", "save", "exit"])
def test_rank_0_is_replaced_after_training(start: Start, calm: Calm, place: str) -> None:
    job = start(2, "plain")
    job.trap(0, place)
    assert results(job) == calm(2, "plain")
    assert_in_place(job, 3)


@pytest.mark.parametrize(
    "second", [(1, "transfer"), (1, "replay"), (0, "transfer"), (0, "end of 3")], ids=str
)
def test_a_second_rank_dies_during_the_recovery_or_at_once(
    start: Start, calm: Calm, second: tuple[int, str]
) -> None:
    job = start(3, "groups")
    job.trap(1, "end of 3")
    job.trap(*second)
    assert results(job) == calm(3, "groups")
    assert_in_place(job, 5)


@pytest.mark.integration
def test_a_step_that_only_the_lost_rank_had_ended_does_not_count_as_lost(start: Start) -> None:
    job = start(2, "late_rank_0", WIDTH="8")
    job.trap(1, f"reported {LONG_STEP}")
    job.finish()
    assert_in_place(job, 3)
    assert job.reported == [*job.resumed, 8]


def test_the_last_survivor_dies_while_it_sends_its_state(start: Start, calm: Calm) -> None:
    job = start(2, "plain")
    job.trap(1, "end of 3")
    job.trap(0, "transfer")
    assert results(job) == calm(2, "plain")
    assert job.restarts == 1, job.log
    assert "all survivors were lost" in job.log


def test_one_rank_makes_a_world_of_its_own_after_training(start: Start, calm: Calm) -> None:
    job = start(2, "plain", "alone")
    job.trap(0, "top 3")
    assert results(job) == calm(2, "plain")
    assert_in_place(job, 3)


@pytest.mark.parametrize("steps", ["8", "10"], ids=["in the last step", "earlier"])
def test_a_save_of_one_rank_is_kept_only_once_the_weights_were_compared(
    start: Start, steps: str
) -> None:
    job = start(2, "hidden_later", "saves", STEPS=steps)
    job.trap(1, "top 2")
    job.finish()
    assert job.restarts == 1, job.log
    assert job.log.index(RESTART) < job.log.index("keeps a save")


def test_all_members_of_a_subgroup_are_lost(start: Start, calm: Calm) -> None:
    job = start(3, "groups")
    job.trap(2, "pair 1 of 2")
    job.trap(0, "end of 5")
    job.trap(1, "end of 5")
    assert results(job) == calm(3, "groups")
    assert_in_place(job, 6)


def test_kills_at_random_moments(start: Start, calm: Calm) -> None:
    kills = max(4, KILLS)
    sizes = {"STEPS": str(12 * kills), "WIDTH": "64"}
    job = start(3, "groups", "no_sync", "unused", **sizes)
    found = results(job, kills=kills, seed=1, within_s=0.02)
    assert found == calm(3, "groups", "no_sync", "unused", **sizes)
    print(f"{job.kills} kills")
    assert job.kills
    assert (job.restarts, NOT_IN_PLACE in job.log) == (0, False), job.log


@pytest.mark.parametrize(
    ("features", "place", "reason"),
    [
        ("hidden_now", "top 4", "sends other values in an exchange of gradients"),
        ("hidden_later", "top 4", "different weights"),
        ("hidden_later no_end", "top 4", "different weights"),
        ("long_step", "long step", "too many to keep"),
        ("plain", "opening", "before the first step"),
        ("thread_hangs", "top 4", "the new process gives up"),
        ("other_version", "top 4", "different versions"),
        ("stays_behind", "top 4", "has not caught up within"),
        ("thread_exits", "top 4", "a module has called exit"),
        ("thread_imports", "top 4", "needs the module trains_on_import"),
    ],
)
def test_what_cannot_be_recovered_restarts(
    start: Start, calm: Calm, features: str, place: str, reason: str
) -> None:
    job = start(2, *features.split())
    job.trap(1, place)
    assert results(job) == calm(2, *features.split())
    assert job.restarts == 1, job.log
    assert any(RESTART in line and reason in line for line in job.log.splitlines()), job.log


def test_the_step_after_too_many_collectives_recovers_again(start: Start, calm: Calm) -> None:
    job = start(2, "long_step")
    job.trap(0, "update 4")
    assert results(job) == calm(2, "long_step")
    assert f"{AT_RISK} collectives: it makes" in job.log
    assert_in_place(job, 3)


@pytest.mark.parametrize(
    "feature", [*UNCOVERED, "hook", "static_graph", "untried", "one_rank_only", "long_opening"]
)
def test_what_is_not_covered_works_and_says_so(start: Start, calm: Calm, feature: str) -> None:
    job = start(2, feature)
    assert results(job) == calm(2, feature)
    assert (job.generation, NOT_IN_PLACE in job.log) == (1, True), job.log


def test_what_is_not_covered_restarts_if_it_comes_after_a_recovery(
    start: Start, calm: Calm
) -> None:
    job = start(2, "messages")
    job.trap(1, "top 1")
    assert results(job) == calm(2, "messages")
    assert job.restarts == 1, job.log


@pytest.mark.parametrize("environ", [{}, LIVE], ids=["copies", "live"])
def test_kills_on_accelerators_leave_the_bits_of_plain_ddp(
    tmp_path: Path, environ: dict[str, str]
) -> None:
    gpus = Host(tmp_path / "host", 2).environ(ROOT)
    with (
        Forkserver(environ=gpus) as server,
        Ranks(server, tmp_path / "job", 2, SCRIPT, "device", environ=environ) as job,
        Ranks(server, tmp_path / "calm", 2, SCRIPT, "device", in_place=False) as plain,
    ):
        job.trap(1, "gradients 2")
        job.trap(0, "update 5")
        job.trap(0, "end of 6")
        assert results(job) == results(plain)
        assert_in_place(job, 5)
        assert (ADOPTS in job.log) == bool(environ)
        assert "through host memory" not in job.log
