"""The client side of ``distroml exec``, which relays a remote command's input and output through any node."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Protocol, TypeVar
from urllib.parse import quote

import msgspec

from distroml.client.transport.responses import Json
from distroml.client.transport.session import Transport
from distroml.errors import DistroMLError, InvalidRequest

INPUT_BYTES = 256 * 1024
RENEWALS_PER_LEASE = 5
END_TIMEOUT_S = 2.0
"""Timeout for the request that terminates a command. If it fails, the expiring lease terminates the command."""

_T = TypeVar("_T")


class Source(Protocol):
    def read(self, size: int, /) -> bytes | None: ...


class Sink(Protocol):
    def write(self, data: bytes, /) -> int | None: ...
    def flush(self) -> None: ...


class RemoteCommand:
    """A handle to a command that was started on the node of one of a job's ranks."""

    def __init__(self, transport: Transport, path: str, lease_s: float) -> None:
        self._transport, self._path, self._lease_s = transport, path, lease_s

    @classmethod
    async def start(
        cls, transport: Transport, path: str, command: Sequence[str], rank: int
    ) -> RemoteCommand:
        if isinstance(command, str):
            raise InvalidRequest(
                "command is a list of words, such as ['ls', '-l'] or ['sh', '-c', LINE].",
                field="command",
            )
        try:
            request = {"command": list(command), "rank": rank, "key": secrets.token_hex(16)}
            body = msgspec.json.encode(request)
        except UnicodeEncodeError:
            raise InvalidRequest("The command has bytes that are not UTF-8.") from None
        started = await transport.call("POST", path, body=body)
        return cls(transport, f"{path}/{quote(started['exec_id'], safe='')}", started["lease_s"])

    async def attend(self, stdin: Source, stdout: Sink, stderr: Sink) -> int:
        """Relay the command's input and output until it exits, and return its exit code.

        The command is terminated if this call fails or is cancelled.
        """
        output = asyncio.create_task(self._take_output(stdout, stderr))
        feeding = asyncio.create_task(self._feed(stdin))
        tasks = (output, feeding, asyncio.create_task(self._renew()))
        try:
            await asyncio.wait((output, feeding), return_when=asyncio.FIRST_COMPLETED)
            if not output.done():
                feeding.result()  # raise if the input was cut short
            return await output
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            with contextlib.suppress(DistroMLError):
                await self._transport.call("DELETE", self._path, timeout_s=END_TIMEOUT_S)

    async def _take_output(self, stdout: Sink, stderr: Sink) -> int:
        offsets = {"stdout_offset": 0, "stderr_offset": 0}
        while True:
            response = await self._post("output", offsets)
            for name, sink in (("stdout", stdout), ("stderr", stderr)):
                if data := base64.b64decode(response[name]):
                    await _in_thread(partial(_write, sink, data))
                    offsets[f"{name}_offset"] += len(data)
            if response["exit_code"] is not None:
                return int(response["exit_code"])

    async def _feed(self, stdin: Source) -> None:
        offset, is_closed = 0, False
        while not is_closed:
            data = await _in_thread(partial(getattr(stdin, "read1", stdin.read), INPUT_BYTES))
            if data is None:
                raise InvalidRequest("The input is a non-blocking file.", field="stdin")
            end = offset + len(data)
            while True:  # the node accepts the whole chunk, or nothing while the command lags
                response = await self._post(
                    "input", {"offset": offset, "data": data, "eof": not data}
                )
                is_closed = response["closed"]
                if is_closed or response["offset"] >= end:
                    break
            offset = end

    async def _renew(self) -> None:
        """Renew the command's lease periodically, since a pager may block the output requests indefinitely."""
        while True:
            await asyncio.sleep(self._lease_s / RENEWALS_PER_LEASE)
            with contextlib.suppress(DistroMLError):  # the output's next request reports it
                await self._post("input", {})

    async def _post(self, stream: str, body: object) -> Json:
        path = f"{self._path}/{stream}"
        return await self._transport.call("POST", path, body=msgspec.json.encode(body))


def _write(sink: Sink, data: bytes) -> None:
    while data:
        written = sink.write(data)  # an unbuffered file may write only a part
        data = b"" if written is None else data[written:]
    sink.flush()


async def _in_thread(work: Callable[[], _T]) -> _T:
    """Run ``work`` in a daemon thread and return its result.

    With ``asyncio.to_thread``, a terminal read that never returns would keep the program from exiting.
    """
    result: Future[_T] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(work())
            except Exception as error:
                result.set_exception(error)

    threading.Thread(target=run, name="distroml-exec", daemon=True).start()
    return await asyncio.wrap_future(result)
