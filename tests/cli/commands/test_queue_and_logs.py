"""``distroml queue``, ``priority`` and the filters of ``logs``, against a served node."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from distroml.http.services import LogLine
from distroml.model.commands.projects import CreateProject
from distroml.model.projects import Project
from tests.cli.conftest import Cli
from tests.http.node import MemoryNode, served


async def test_a_negative_priority_sends_a_job_to_the_end(cli: Cli) -> None:
    node = MemoryNode()
    node.register("a", slots=1)
    for name in ("one", "two"):
        node.submit(f"job-{name}", name=name, resources={"workers": 1})
    async with served(node) as api:
        changed = await asyncio.to_thread(cli, "priority", "one", "-5", "--url", api.base)
        listed = await asyncio.to_thread(cli, "queue", "--url", api.base)
    assert changed.out == "Job job-one (one) has priority -5 now.\n"
    assert [row.split()[:2] for row in listed.out.splitlines()[1:]] == [
        ["1", "job-two"],
        ["2", "job-one"],
    ]


async def test_the_queue_is_that_of_the_chosen_project(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = MemoryNode()
    node.apply(CreateProject(project=Project(name="vision")))
    node.register("a", slots=1)
    for project in ("default", "vision"):
        node.submit(f"job-{project}", project=project, resources={"workers": 1})
    monkeypatch.setenv("DISTROML_PROJECT", "vision")
    async with served(node) as api:
        for options, listed in (((), "job-vision"), (("--project", "default"), "job-default")):
            done = await asyncio.to_thread(cli, "queue", *options, "--url", api.base)
            assert [row.split()[1] for row in done.out.splitlines()[1:]] == [listed]


async def test_logs_are_searched_and_saved(cli: Cli, tmp_path: Path) -> None:
    node, now = MemoryNode(), time.time()
    job_id = node.submit()
    for age_s, text in ((7200, "old error"), (60, "fine"), (30, "new Error")):
        node.history.add(job_id, LogLine(generation=1, rank=0, at=now - age_s, line=text))
    async with served(node) as api:

        async def logs(*options: object) -> str:
            return (await asyncio.to_thread(cli, "logs", job_id, *options, "--url", api.base)).out

        assert await logs("--grep", "error") == "[0] old error\n[0] new Error\n"
        assert await logs("--grep", "error", "--match-case") == "[0] old error\n"
        assert await logs("--since", "1h", "--rank", "0") == "fine\nnew Error\n"
        await logs("-o", tmp_path / "log")
        alone = await asyncio.to_thread(cli, "logs", job_id, "--match-case", "--url", api.base)
    assert "no effect without --grep" in alone.err
    assert (tmp_path / "log").read_text().endswith("[0] new Error\n")
