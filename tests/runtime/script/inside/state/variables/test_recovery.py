"""Real ranks that are lost one after the other end with the variables of a calm run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.runtime.script.inside.fronts.frameworks.scripts import Script
from tests.runtime.script.inside.restore.replay.ranks import Forkserver
from tests.runtime.script.inside.restore.replay.traps import AT_RISK

pytestmark = [pytest.mark.frameworks, pytest.mark.slow]


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Script]:
    with Forkserver(["lightning.pytorch"]) as server:
        yield Script(server, Path(__file__).with_name("script.py"), tmp_path_factory.mktemp("runs"))


def results(files: dict[str, Any]) -> list[Any]:
    return [files[f"result-{rank}.json"] for rank in range(2)]


def test_replicas_outlive_the_rank_that_sent_them_and_the_one_that_kept_them(
    script: Script,
) -> None:
    outcome = script.run(deaths=((1, "top 4"), (0, "top 10"), (1, "update 11"), (0, "update 14")))
    assert (outcome.restarts, AT_RISK in outcome.log) == (0, False), outcome.log
    assert results(outcome.files) == results(script.calm(in_place=False))
    assert "'main().folder'" in outcome.log


def test_a_change_that_no_step_has_seen_yet_ends_in_a_restart(script: Script) -> None:
    outcome = script.run("long", deaths=((1, "top 4"),))
    assert "'Model.labels' is too large to be compared" in outcome.log
    assert results(outcome.files) == results(script.calm(in_place=False))
