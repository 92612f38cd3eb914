"""The clients' methods for looking into a running job."""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from distroml.client.calls.base import Calls, blocking, job_path

if TYPE_CHECKING:
    from distroml.client import types
    from distroml.client.remote_command import Sink, Source


class InspectionCalls(Calls):
    """Both calls raise ``Conflict`` for a job that has no ranks now."""

    async def stacks(self, job_id: str) -> types.StacksView:
        """The Python stacks of all threads of all ranks, equal ones in groups, and why some could not be had."""
        return await self._call("GET", job_path(job_id, "stacks"))

    async def exec(
        self,
        job_id: str,
        command: Sequence[str],
        *,
        rank: int = 0,
        stdin: bytes | Source = b"",
        stdout: Sink | None = None,
        stderr: Sink | None = None,
    ) -> int:
        """Run a command in the job's directory and environment, and return its exit code. Cancelling the call ends it.

        Args:
            command: program and arguments; no shell reads them.
            stdin: bytes, or a binary file.
            stdout: a binary file that gets the output as it comes; default: this process's own. The same for ``stderr``.

        Raises:
            Conflict: also where the command was ended with its job or its rank's worker.
        """
        from distroml.client.remote_command import RemoteCommand  # other commands start sooner

        remote = await RemoteCommand.start(self._transport, job_path(job_id, "exec"), command, rank)
        source = io.BytesIO(stdin) if isinstance(stdin, bytes) else stdin
        return await remote.attend(source, stdout or _Own("stdout"), stderr or _Own("stderr"))


class BlockingInspectionCalls:
    """The same for ``Client``."""

    stacks = blocking(InspectionCalls.stacks)
    exec = blocking(InspectionCalls.exec)


class _Own:
    """A standard stream of this process. That of a notebook takes only text."""

    def __init__(self, name: str) -> None:
        self._stream = getattr(sys, name)

    def write(self, data: bytes, /) -> int:
        self._stream.flush()
        if hasattr(self._stream, "buffer"):
            self._stream.buffer.write(data)
        else:
            self._stream.write(data.decode(errors="replace"))
        return len(data)

    def flush(self) -> None:
        self._stream.flush()
