"""Runs a provider's command: one call in, one answer out, within a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from distroml.common.text.printable import printable
from distroml.errors import UNDECODABLE
from distroml.model.nodes.provider_calls import Answer, Call

MAX_ANSWER_BYTES: Final = 1024 * 1024
MAX_ERROR_BYTES: Final = 500
"""Of the end of its standard error, which is shown."""
FLUSH_S: Final = 2.0
"""How long its pipes are read after it has exited. What it has started may keep them open."""


class ProviderError(Exception):
    """The outcome of a call is unknown."""


class _Pipes(asyncio.SubprocessProtocol):
    def __init__(self) -> None:
        self.output, self.errors = bytearray(), b""
        self.ended, self.closed = asyncio.Event(), asyncio.Event()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd != 1:
            self.errors = (self.errors + data)[-MAX_ERROR_BYTES:]
        elif len(self.output) <= MAX_ANSWER_BYTES:
            self.output += data
        else:
            self.ended.set()

    def process_exited(self) -> None:
        self.ended.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


class Provider:
    """The command of a node's setting ``provider_command``."""

    def __init__(self, words: Sequence[str], environ: Mapping[str, str], timeout_s: float) -> None:
        self._words, self._environ, self._timeout_s = words, environ, timeout_s

    async def __call__(self, call: Call) -> Answer:
        """Raises ``ProviderError``. A command that does not end in time, or is cancelled, is killed with its process group."""
        name = f"the provider's {call.action}"
        try:
            exit_code, pipes = await self._run(call)
        except OSError as error:
            raise ProviderError(f"{name} could not be started: {error}") from None
        if len(pipes.output) > MAX_ANSWER_BYTES:
            problem = f"printed more than {MAX_ANSWER_BYTES:,} bytes"
        elif exit_code is None:
            problem = f"did not end within {self._timeout_s:g} s (--provider-timeout-s)"
        elif exit_code < 0:
            problem = f"was ended by signal {-exit_code}"
        elif exit_code:
            problem = f"exited with code {exit_code}"
        else:
            try:
                return msgspec.json.decode(pipes.output, type=Answer)
            except UNDECODABLE as error:
                problem = f"printed no valid answer ({str(error)[:200]})"
        said = printable(" ".join(pipes.errors.decode(errors="replace").split()))
        raise ProviderError(f"{name} {problem}: {said}" if said else f"{name} {problem}")

    async def _run(self, call: Call) -> tuple[int | None, _Pipes]:
        process, pipes = await asyncio.get_running_loop().subprocess_exec(
            _Pipes, *self._words, call.action, env=self._environ, start_new_session=True
        )
        with contextlib.closing(process):
            try:
                stdin = process.get_pipe_transport(0)
                assert isinstance(stdin, asyncio.WriteTransport)
                stdin.write(msgspec.json.encode(call))
                stdin.close()
                await _wait(pipes.ended, self._timeout_s)
            finally:
                if (exit_code := process.get_returncode()) is None:
                    with contextlib.suppress(ProcessLookupError, PermissionError):
                        os.killpg(process.get_pid(), signal.SIGKILL)
                await _wait(pipes.closed, FLUSH_S)
        return exit_code, pipes


async def _wait(event: asyncio.Event, limit_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), limit_s)
