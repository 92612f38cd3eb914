"""Execution of a provider command as a subprocess, with JSON input and output and a timeout."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.text.printable import printable
from distroml.errors import UNDECODABLE
from distroml.model.nodes.provider_calls import Answer, Call

MAX_ANSWER_BYTES: Final = 1024 * 1024
MAX_ERROR_BYTES: Final = 500
"""How much of the end of the command's stderr is included in error messages."""
FLUSH_S: Final = 2.0
"""How long to read the pipes after the command exits; its children may hold them open."""


class ProviderError(Exception):
    """A provider call failed, and may or may not have taken effect."""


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
    """A callable that runs the node's ``provider_command``."""

    def __init__(self, words: Sequence[str], environ: Mapping[str, str], timeout_s: float) -> None:
        self._words, self._environ, self._timeout_s = words, environ, timeout_s

    async def __call__(self, call: Call) -> Answer:
        """Run the command for one call and return its parsed response.

        On timeout or cancellation the command's process group is killed.

        Raises:
            ProviderError: the command failed, timed out or printed an invalid response.
        """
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
                return decode_json(pipes.output, type=Answer)
            except UNDECODABLE as error:
                problem = f"printed no valid answer ({str(error)[:200]})"
        stderr = printable(" ".join(pipes.errors.decode(errors="replace").split()))
        raise ProviderError(f"{name} {problem}: {stderr}" if stderr else f"{name} {problem}")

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
