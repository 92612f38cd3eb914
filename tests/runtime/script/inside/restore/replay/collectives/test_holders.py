"""Ranks are killed in a job that is too large for each rank to hold the state of all others."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distroml.runtime.control.messages import Join
from distroml.runtime.script.inside.restore.replay.collectives.holders import spread_holders
from tests.runtime.script.inside.restore.replay.ranks import KILLS, RESTART, Forkserver, Ranks
from tests.runtime.script.inside.restore.replay.test_recovery import (
    SCRIPT,
    assert_in_place,
    results,
)

pytestmark = pytest.mark.slow

SIZE, STEPS = 9, 5 + KILLS
HOSTS = [rank // 3 for rank in range(SIZE)]
HOLDERS = spread_holders(HOSTS, ())[4]
"""The holders of rank 4 in the first generation."""


class Job(Ranks):
    """Has three ranks on each host. With ``moves``, rank 0 is on a spare host after the first generation."""

    def __init__(self, server: Forkserver, folder: Path, *, moves: bool = False) -> None:
        sizes = {"WIDTH": "64", "STEPS": str(STEPS)}
        super().__init__(server, folder, SIZE, SCRIPT, "own_log", environ=sizes)
        self._moves = moves

    def _join(self, rank: int) -> Join:
        host = 1 if self._moves and rank == 0 and self.generation > 1 else HOSTS[rank]
        return msgspec.structs.replace(super()._join(rank), host=f"127.0.0.{1 + host}")

    def lose_together(self, ranks: list[int], place: str) -> None:
        """The first dies at ``place``, and the others before the next generation."""
        self.trap(ranks[0], place)
        self.live_a_generation()
        for rank in ranks:
            self._clear(self._seats[rank])


@pytest.fixture(scope="module")
def server() -> Iterator[Forkserver]:
    with Forkserver(["tests.runtime.script.inside.restore.replay.features"]) as started:
        yield started


@pytest.fixture(scope="module")
def calm(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> list[Any]:
    with Job(server, tmp_path_factory.mktemp("calm")) as job:
        return results(job)


def test_a_rank_is_replaced_after_all_its_first_holders_were(
    server: Forkserver, calm: list[Any], tmp_path: Path
) -> None:
    with Job(server, tmp_path / "job", moves=True) as job:
        traps = [(holder, f"gradients {step}") for step, holder in enumerate(HOLDERS, 1)]
        for rank, place in [*traps, (4, "after gradients 5"), (4, "replay"), (0, "save")]:
            job.trap(rank, place)
        assert results(job) == calm
        assert_in_place(job, SIZE + len(traps) + 3)


def test_kills_at_random_moments(server: Forkserver, calm: list[Any], tmp_path: Path) -> None:
    with Job(server, tmp_path / "job", moves=True) as job:
        assert results(job, kills=KILLS, seed=1, within_s=0.05) == calm
        assert job.kills
        assert_in_place(job, SIZE + job.kills)


@pytest.mark.integration
def test_one_holder_is_enough(server: Forkserver, calm: list[Any], tmp_path: Path) -> None:
    with Job(server, tmp_path / "job") as job:
        job.lose_together([4, *HOLDERS[1:]], "end of 3")
        assert results(job) == calm
        assert_in_place(job, SIZE + len(HOLDERS))


def test_the_script_restarts_when_a_rank_is_lost_with_all_its_holders(
    server: Forkserver, calm: list[Any], tmp_path: Path
) -> None:
    with Job(server, tmp_path / "job") as job:
        job.lose_together([4, *HOLDERS], "end of 3")
        assert results(job) == calm
        assert job.restarts == 1, job.log
        reason = "rank 4 was lost together with all ranks that held its random generators"
        assert any(RESTART in line and reason in line for line in job.log.splitlines()), job.log
