"""Runs are labelled, searched, compared and purged from the command line and from Python, on a real node."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

import distroml
from distroml.cli.main import run
from distroml.cli.specfile import read_spec
from distroml.client import AsyncClient, Client
from distroml.errors import NotBuilt
from distroml.model import levels
from distroml.model.commands import SubmitJob
from distroml.spec import convert_spec
from tests.client.test_on_a_cluster import WAIT_S, _in_a_project, cluster  # noqa: F401

pytestmark = pytest.mark.integration

Shown = Callable[..., str]


@pytest.fixture
def shown(capsys: pytest.CaptureFixture[str]) -> Shown:
    """Runs a command, and returns what it printed with single spaces."""

    def call(line: str, code: int = 0) -> str:
        capsys.readouterr()
        found, printed = run(shlex.split(line)), capsys.readouterr()
        assert found == code, printed.err
        return re.sub(" +", " ", printed.err if code else printed.out)

    return call


@pytest.mark.slow
def test_from_a_sweep_to_its_purge(shown: Shown) -> None:
    best = distroml.sweep("train.py", {"lr": [1, 3]}, at_once=2, tags={"fold": 2})
    head, first, second = shown(
        f"experiments --group {best.group} --sort -metrics.loss"
    ).splitlines()
    assert head == "ID NAME STATUS STEP params.lr metrics.loss TAGS"
    assert first.endswith("train-1 COMPLETED 2 3 1.5 fold=2")
    assert second.startswith(best.job.id)
    assert "train-1" not in shown("experiments 'params.lr < 2 and tags.fold = 2'")
    compared = shown(f"compare {best.job.summary()['run_id']} train-1")
    assert "params.lr 1 3\nmetrics.loss 0.5 1.5\n min 0.5 at 2 * 1.5 at 2\n" in compared
    assert shown("summary train-0").endswith(" 0.5\n")
    assert "out/é #1%.txt file 3 B" in shown("experiment train-0")
    with Client() as client:
        [file] = client.experiment(best.job.id)["artifacts"]
        with urlopen(client.urls[0] + file["url"], timeout=WAIT_S) as response:
            assert response.read() == b"1.0"
        assert "rank 0 of 1" in [event.get("line") for event in client.stream_logs(best.job.id)]

    best.job.label(tags="best", group="kept")
    assert "Would remove 1 job." in shown(f"purge --group {best.group} --dry-run")
    assert "Removed 0 jobs." in shown("purge --older-than 1d")
    assert shown(f"purge --group {best.group}") == f"{best.trials[1].job.id}\nRemoved 1 job.\n"
    assert len(shown("summary --name 'train-*'").splitlines()) == 2


def test_labels_come_from_file_and_options_and_change_later(shown: Shown) -> None:
    Path("job.yaml").write_text("name: wide\nresources: {workers: 9}\ntags: {torch: 2.10, draft: }")
    job = json.loads(
        shown(
            "--json submit job.yaml --tag git.branch=a=b --group g --notes é --cpus 1 --memory 1GiB"
        )
    )
    assert job["tags"] == {"torch": "2.10", "draft": "", "git.branch": "a=b"}
    assert job["spec"]["resources"]["memory_bytes"] == 2**30
    assert "without =VALUE" in shown("label wide --untag torch=1.0", 2)
    shown("label wide --untag draft --untag git.branch --tag best")
    assert "group g\ntags torch=2.10, best\nnotes é\n" in shown("job wide")
    assert "g torch=2.10, best" in shown("jobs --tag best --tag torch=2.10")
    handle: distroml.Job[Any] = distroml.Job(job["job_id"])
    handle.pause()
    assert handle.status() == "PAUSED"
    handle.resume()
    assert handle.status() == "QUEUED"
    handle.cancel()


def test_set_takes_a_list_of_tags() -> None:
    assert read_spec(None, ['tags=["best", "fold=2"]'])["tags"] == {"best": "", "fold": "2"}


@pytest.mark.parametrize("command", ["purge", "submit --script ./train.py"])
def test_a_tag_in_another_encoding_is_refused(shown: Shown, command: str) -> None:
    assert "type it as UTF-8" in shown(f"{command} --tag caf\udce9", 2)


def test_the_variable_names_a_project_and_is_no_reason_to_purge(
    shown: Shown, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_PROJECT", "vision\r")
    assert "no project 'vision'" in shown("submit -- python train.py", 3)
    assert "--all" in shown("purge", 2)


def test_a_function_keeps_its_keywords_and_text_among_them_is_not_recorded() -> None:
    best = distroml.sweep(
        lambda norm, group, key: group, {"norm": ["batch"]}, group=8, key="private", notes="n"
    )
    spec = best.job.describe()["spec"]
    assert (best.value, spec["params"], spec["notes"]) == (8, {"group": 8, "norm": "batch"}, "n")


def test_a_sweep_does_without_a_group_during_an_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = AsyncClient.submit

    async def at_level_4(client: AsyncClient, document: Any) -> Any:
        if refusal := levels.refusal(
            4, SubmitJob(job_id="", run_id="", spec=convert_spec(document))
        ):
            raise refusal
        return await submit(client, document)

    monkeypatch.setattr(AsyncClient, "submit", at_level_4)
    best = distroml.sweep(lambda x: x, {"x": [1]})
    assert (best.value, best.group) == (1, "")
    with pytest.raises(NotBuilt, match="group"):
        distroml.sweep(lambda x: x, {"x": [1]}, group="wanted")
