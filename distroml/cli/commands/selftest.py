"""``distroml selftest``: check that DistroML's guarantees hold on a cluster's hardware."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import msgspec

from distroml.cli.context import Ctx
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.transport.target import default_project
from distroml.errors import InvalidRequest, StoreError
from distroml.sdk.selftest import running
from distroml.sdk.selftest.report import Report, markdown


def selftest(
    *,
    quick: bool = False,
    report: Path | None = None,
    only: list[str] | None = None,
    project: str | None = None,
    ctx: Ctx,
) -> int:
    """Qualify the cluster with ordinary jobs, on its free GPUs or slots, in about ten minutes.

    It kills only its own ranks, and removes its jobs except those that failed. The exit code is 1 if a check fails.

    Args:
        quick: fewer strategies, ranks and kills; about two minutes.
        report: write a report without names, addresses or paths to this file: JSON if it ends in .json, else Markdown.
        only: run this check after the inventory: bits, bandwidth, strategies, kills, hosts, in-place, scripts or speed. May be repeated.
        project: the project of its jobs; default: DISTROML_PROJECT.
    """
    if report is not None:
        _check_writable(report)
    print_progress, project = note if ctx.json else say, project or default_project()

    async def work(client: AsyncClient) -> Report:
        _cancel_on_sigterm()
        return await running.run(
            client, print_progress, quick=quick, only=only or (), project=project
        )

    try:
        result = ctx.run(work)
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    if report is not None:
        _write(report, result)
    ctx.show(result, "", result.summary)
    return int(not result.held)


def _cancel_on_sigterm() -> None:
    """Cancel the current task on SIGTERM, as Ctrl-C does.

    The test jobs are then removed even if a CI system or ``timeout`` terminates the command.
    """
    task = asyncio.current_task()
    if task and sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)


def _check_writable(file: Path) -> None:
    """Raise ``InvalidRequest`` if the report cannot be written, before the long test starts."""
    is_possible = file.parent.is_dir() and not file.is_dir()
    if not is_possible or not os.access(file if file.exists() else file.parent, os.W_OK):
        raise InvalidRequest(
            f"--report: {file} cannot be written; name a file in a directory that you may write to."
        )


def _write(file: Path, result: Report) -> None:
    as_json = msgspec.json.format(msgspec.json.encode(result)) + b"\n"
    try:
        file.write_bytes(as_json if file.suffix == ".json" else markdown(result).encode())
    except OSError as error:
        raise StoreError(f"--report: {file} cannot be written: {error.strerror}.") from None
