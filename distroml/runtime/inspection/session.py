"""The agent's end of one ``distroml exec`` command: its three pipes and the socket to its runner.

Streams are addressed by byte offset, and output is buffered until the client requests a later offset. Every request is
therefore safe to retry.
"""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import socket
from collections.abc import Callable

from distroml.errors import Conflict, InvalidRequest
from distroml.runtime.control.masking import Mask
from distroml.runtime.inspection.wire import CHUNK_BYTES, POLL_S, Output, Written

READ_BYTES = 64 * 1024


class Session:
    """The buffered stdin, stdout and stderr of one ``distroml exec`` command.

    Creating it sends the pipes to the runner, which then starts the command. Closing the runner's socket terminates the
    command.

    Raises:
        OSError: there are no descriptors left, or the runner is gone.
    """

    def __init__(self, runner: socket.socket, mask: Mask) -> None:
        self._loop, self._runner = asyncio.get_running_loop(), runner
        self._changed = asyncio.Event()
        with contextlib.ExitStack() as runner_cleanup, contextlib.ExitStack() as agent_cleanup:
            runner_fds, agent_fds = [], []
            for is_input in (True, False, False):
                read, write = os.pipe()
                runner_fds.append(read if is_input else write)
                agent_fds.append(write if is_input else read)
                runner_cleanup.callback(os.close, runner_fds[-1])
                agent_cleanup.callback(os.close, agent_fds[-1])
                os.set_blocking(agent_fds[-1], False)
                os.fchmod(read, 0o666)  # or a job's own user could not open /dev/stdout
            socket.send_fds(runner, [b"\0"], runner_fds)
            agent_cleanup.pop_all()
        self._stdin = _Input(agent_fds[0], self._changed.set)
        self._stdout, self._stderr = (_Output(fd, mask, self._changed.set) for fd in agent_fds[1:])
        self._exit_code: int | None = None
        self._cut_short = ""
        self._loop.add_reader(runner, self._read_exit_code)

    async def read(self, stdout_offset: int, stderr_offset: int) -> Output:
        """Return the output from the given offsets, waiting up to ``POLL_S`` for new data.

        Earlier output is discarded.

        Raises:
            Conflict: the command was aborted, and all of its output has been read.
            InvalidRequest: an offset is outside the buffered output.
        """
        streams = (self._stdout, self._stderr)
        self._stdout.drop_before(stdout_offset, "stdout_offset")
        self._stderr.drop_before(stderr_offset, "stderr_offset")
        await self._until(lambda: any(stream.kept for stream in streams) or self._is_over)
        stdout, stderr = self._stdout.after(stdout_offset), self._stderr.after(stderr_offset)
        if self._cut_short and not (stdout or stderr):
            raise Conflict(self._cut_short)
        is_last = self._is_over and all(len(stream.kept) <= CHUNK_BYTES for stream in streams)
        return Output(stdout, stderr, self._exit_code if is_last else None)

    async def write(self, offset: int, data: bytes, *, eof: bool) -> Written:
        """Write ``data`` to the command's stdin at ``offset``, and return the next expected offset.

        Wait up to ``POLL_S`` for earlier input to drain. If it does not, ``data`` is not accepted.
        """
        stdin = self._stdin
        if offset > stdin.offset and not stdin.is_closed:
            raise InvalidRequest(f"The input continues at offset {stdin.offset}.", field="offset")
        if data:
            await self._until(lambda: not stdin.pending)
        if not stdin.is_closed and not (data and stdin.pending):
            stdin.add(data[stdin.offset - offset :], eof=eof)
        return Written(stdin.offset, stdin.is_closed)

    def cut_short(self, why: str) -> None:
        """Abort the command if it is still running. Buffered output remains readable."""
        if self._exit_code is None and not self._cut_short:
            self._cut_short = why
            self.close()

    def close(self) -> None:
        self._hang_up()
        self._stdout.close()
        self._stderr.close()

    @property
    def _is_over(self) -> bool:
        has_ended = self._exit_code is not None or bool(self._cut_short)
        return has_ended and self._stdout.is_closed and self._stderr.is_closed

    async def _until(self, condition: Callable[[], bool]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()

    def _read_exit_code(self) -> None:
        status = b""
        with contextlib.suppress(OSError):
            status = self._runner.recv(1)
        if status:
            self._exit_code = status[0]
            self._hang_up()
        else:
            self.cut_short("The process that watched the command was killed, and the command too.")

    def _hang_up(self) -> None:
        if self._runner.fileno() >= 0:
            self._loop.remove_reader(self._runner)
            self._runner.close()
        self._stdin.close()
        self._changed.set()


class _Output:
    """A bounded buffer for one output pipe. Reading pauses while it is full, applying backpressure."""

    def __init__(self, pipe: int, mask: Mask, changed: Callable[[], None]) -> None:
        self._loop, self._pipe = asyncio.get_running_loop(), pipe
        self._mask, self._changed = mask, changed
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self._held = ""
        """The output held back because it may be the start of a secret."""
        self._offset = 0
        self.kept = bytearray()
        self.is_closed = False
        self._loop.add_reader(pipe, self._read)

    def drop_before(self, offset: int, field: str) -> None:
        if not self._offset <= offset <= (end := self._offset + len(self.kept)):
            raise InvalidRequest(f"{field} must be from {self._offset} to {end}.", field=field)
        del self.kept[: offset - self._offset]
        self._offset = offset
        if not self.is_closed and len(self.kept) < CHUNK_BYTES:
            self._loop.add_reader(self._pipe, self._read)

    def after(self, offset: int) -> bytes:
        """Return up to ``CHUNK_BYTES`` of output from ``offset``, or b"" if a later request has moved past it."""
        return bytes(self.kept[:CHUNK_BYTES]) if offset == self._offset else b""

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._loop.remove_reader(self._pipe)
            os.close(self._pipe)
            self._changed()

    def _read(self) -> None:
        try:
            data = os.read(self._pipe, READ_BYTES)
        except BlockingIOError:
            return
        self.kept += self._masked(data) if self._mask else data
        if not data:
            self.close()
        elif len(self.kept) >= CHUNK_BYTES:
            self._loop.remove_reader(self._pipe)
        self._changed()

    def _masked(self, data: bytes) -> bytes:
        """Mask secrets in a chunk of output. Bytes that are not valid UTF-8 pass unchanged."""
        text = self._held + self._decoder.decode(data, final=not data)
        shown, self._held = self._mask.split(text) if data else (self._mask.text(text), "")
        return shown.encode(errors="surrogateescape")


class _Input:
    def __init__(self, pipe: int, changed: Callable[[], None]) -> None:
        self._loop, self._changed = asyncio.get_running_loop(), changed
        self._pipe: int | None = pipe
        self.pending = bytearray()
        self.offset = 0
        self.is_closed = False
        """Whether the stream has stopped accepting input."""

    def add(self, data: bytes, *, eof: bool) -> None:
        assert self._pipe is not None
        self.pending += data
        self.offset += len(data)
        self.is_closed = eof
        self._loop.add_writer(self._pipe, self._write, self._pipe)

    def close(self) -> None:
        pipe, self._pipe, self.is_closed = self._pipe, None, True
        self.pending.clear()
        if pipe is not None:
            self._loop.remove_writer(pipe)
            os.close(pipe)

    def _write(self, pipe: int) -> None:
        try:
            del self.pending[: os.write(pipe, self.pending)]
        except BlockingIOError:
            return
        except BrokenPipeError:
            self.close()
        if not self.pending:
            if self.is_closed:
                self.close()
            else:
                self._loop.remove_writer(pipe)
            self._changed()
