"""Benchmark subprocesses that receive commands as JSON lines, and respond to each with one JSON line.

``playing`` starts ``python -m bench.NAME ARGUMENTS``, ``Player`` sends it commands, and ``take_orders`` is its main
loop. The subprocess exits at the end of its standard input, so it never outlives the benchmark.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from bench.processes import Broken, die_with_parent, tail, within

LINE_BYTES = 64 * 1024 * 1024
"""The maximum line length. One response may contain every individual measurement."""
STOP_TIMEOUT_S = 10.0

Order = Callable[..., Awaitable[Any]]


class Player:
    """A handle for sending commands to a benchmark subprocess."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log_path: Path) -> None:
        self._name, self._process, self._log_path = name, process, log_path

    @property
    def pid(self) -> int:
        return self._process.pid

    async def ask(self, order: str, timeout_s: float = 30.0, **arguments: Any) -> Any:
        """Send a command and return its result.

        Raises:
            Broken: the command failed or timed out, or the process exited. In the last case the message includes the
                tail of its log.
        """
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        async with within(timeout_s, f"{self._name}: {order}"):
            stdin.write(msgspec.json.encode([order, arguments]) + b"\n")
            response = await stdout.readline()
        if not response:
            output = tail(self._log_path.read_text(errors="replace"))
            raise Broken(f"{self._name} ended instead of answering '{order}': {output}")
        error, result = msgspec.json.decode(response)
        if error:
            raise Broken(f"{self._name}: {order}: {error}")
        return result


@asynccontextmanager
async def playing(
    module: str, arguments: Sequence[str], log_path: Path, environ: Mapping[str, str] | None = None
) -> AsyncIterator[Player]:
    """Run ``bench.MODULE`` as a subprocess. On exit, close its input, and kill it after a timeout."""
    with log_path.open("ab") as log:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            f"bench.{module}",
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            env={**os.environ, **(environ or {})},
            limit=LINE_BYTES,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )
    try:
        yield Player(module, process, log_path)
    finally:
        assert process.stdin is not None
        process.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()


async def take_orders(orders: Mapping[str, Order]) -> None:
    """Execute commands from standard input until it closes, and write each result or error to standard output."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=LINE_BYTES)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        order, arguments = msgspec.json.decode(line)
        error, result = "", None
        try:
            result = await orders[order](**arguments)
        except Exception as failure:
            error = f"{type(failure).__name__}: {failure}"
        sys.stdout.buffer.write(msgspec.json.encode([error, result]) + b"\n")
        sys.stdout.buffer.flush()
