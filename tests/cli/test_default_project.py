"""``DISTROML_PROJECT`` means the same to all commands. This node has no notifier, so nothing is sent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from distroml.model.commands import CancelJob
from distroml.model.commands.webhooks import AllowWebhooks
from tests.builders import submit
from tests.cli.conftest import Cli
from tests.http.callers import add_project
from tests.http.node import MemoryNode, served

Shown = Callable[..., Awaitable[str]]


@pytest.fixture
async def shown(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shown]:
    """Runs a command in project vision. Its job 'train' has ended, and that of speech is active."""

    async def call(line: str, code: int = 0) -> str:
        result = await asyncio.to_thread(cli, "--url", api.base, *line.split())
        assert result.code == code, result.err
        return result.out + result.err

    node = MemoryNode()
    node.apply(AllowWebhooks(add=("hooks.example",)))
    for project in ("vision", "speech"):
        add_project(node, project)
        node.apply(submit(f"job-{project}", name="train", project=project))
    node.apply(CancelJob(job_id="job-vision", reason="r"))
    monkeypatch.setenv("DISTROML_PROJECT", "vision")
    async with served(node) as api:
        yield call


async def test_a_name_never_means_a_job_of_another_project(shown: Shown) -> None:
    assert "job-vision" in await shown("label train --tag best")
    await shown("rm train")
    assert "DISTROML_PROJECT" in await shown("cancel train", 3)
    assert "QUEUED" in await shown("job job-sp")


@pytest.mark.parametrize("value", ["", "vision\r"])
async def test_project_variable_may_be_empty_or_end_in_crlf(
    shown: Shown, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("DISTROML_PROJECT", value)
    for line in ("jobs", "webhook ls", "webhook secret", "webhook deliveries", "workers ls"):
        await shown(line)


async def test_a_job_that_is_given_by_id_brings_its_own_project(shown: Shown) -> None:
    await shown("webhook add https://hooks.example/x --job job-speech")
    await shown("cancel job-speech")
    assert "job.cancelled" in await shown("webhook deliveries --job job-speech")
    assert "job.cancelled" not in await shown("webhook deliveries")
