"""Progress and outcome reporting for the jobs that index, verify or prepare a dataset."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from distroml.cli.commands.datasets import text
from distroml.cli.context import Context, print_json
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.calls.datasets import DONE
from distroml.common.text.printable import printable
from distroml.errors import DistroMLError, Unavailable

if TYPE_CHECKING:
    from distroml.client import types

EXIT_FAILED = 1
LOOK_S = 0.5
LINE_S = 10.0
"""Minimum interval between progress lines when standard error is not a terminal."""


def run_task(
    ctx: Context, begin: Callable[[AsyncClient], Awaitable[types.TaskView]], *, waits: bool
) -> int:
    """Start a dataset task, follow it to completion if ``waits``, and return the exit code."""

    async def work(client: AsyncClient) -> types.TaskView:
        task = await begin(client)
        return await _follow(client, task) if waits else task

    task = ctx.run(work)
    if not waits:
        ctx.show(task, f"{_title(task)}; 'distroml dataset ls' shows the result.")
        return 0
    if ctx.json:
        print_json(task)
    elif task["status"] == DONE:
        _print_success(task)
    if task["status"] != DONE:
        note(f"distroml: {task['reason']}")
    return 0 if task["status"] == DONE else EXIT_FAILED


def _title(task: types.TaskView) -> str:
    return f"{text.DOING[task['kind']]} {task['name']} in job {task['job_id']}"


def _print_success(task: types.TaskView) -> None:
    if task["kind"] == "verify":
        for line in task["notes"]:
            say(line)
        return
    if dataset := task["dataset"]:
        say(text.headline(dataset))
    for line in task["notes"]:
        note(line)


async def _follow(client: AsyncClient, task: types.TaskView) -> types.TaskView:
    job_id = task["job_id"]
    note(_title(task))
    line = _ProgressLine()
    showing = asyncio.create_task(_keep_showing(client, job_id, line))
    try:
        return await client.wait_for_dataset(job_id)
    except asyncio.CancelledError:  # Ctrl-C
        line.clear()
        note(f"The job keeps running; 'distroml cancel {job_id}' ends it.")
        raise
    finally:
        showing.cancel()
        line.clear()


async def _keep_showing(client: AsyncClient, job_id: str, line: _ProgressLine) -> None:
    with contextlib.suppress(DistroMLError):  # wait_for_dataset reports the same error
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                line.show(text.describe_progress(await client.job(job_id)))
            except Unavailable:
                line.show("no node responds; retrying")


class _ProgressLine:
    """A progress line on standard error, updated in place on a terminal and printed periodically otherwise."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown = ""
        self._shown_s = time.monotonic()

    def show(self, standing: str) -> None:
        if self._is_terminal:
            self._rewrite(printable(standing)[: shutil.get_terminal_size().columns - 1])
        elif standing != self._shown and time.monotonic() - self._shown_s >= LINE_S:
            self._shown, self._shown_s = standing, time.monotonic()
            note(standing)

    def clear(self) -> None:
        if self._is_terminal and self._shown:
            self._rewrite("")

    def _rewrite(self, line: str) -> None:
        sys.stderr.write(f"\r{line:<{len(self._shown)}}\r")
        sys.stderr.flush()
        self._shown = line
