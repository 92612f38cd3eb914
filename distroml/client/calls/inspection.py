"""Client methods for inspecting a running job."""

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
    """The ``AsyncClient`` methods for inspecting a running job. They raise ``Conflict`` if it has no ranks."""

    async def stacks(
        self, job_id: str, *, force: bool = True, brief: bool = False
    ) -> types.StacksView:
        """Return the Python stack traces of all threads of a running job's ranks.

        Identical stacks are grouped. Ranks whose stacks could not be collected are listed with the reason.

        Args:
            force: also read a process in which a thread holds the GIL. In rare cases, that crashes it.
            brief: return only the verdict, the position and the oddest stack, from a capture that callers share.
        """
        params = ({} if force else {"force": "false"}) | ({"brief": "true"} if brief else {})
        return await self._call("GET", job_path(job_id, "stacks"), params=params)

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
        """Run a command in a running job's directory and environment, and return its exit code.

        Cancelling the call terminates the command.

        Args:
            command: the program and its arguments; no shell is involved.
            rank: the rank on whose node the command runs.
            stdin: the command's input, as bytes or a binary file.
            stdout, stderr: binary files that receive the output as it arrives; default: this process's streams.

        Raises:
            Conflict: the job has no ranks, or the command was terminated with its job or its rank's worker.
        """
        from distroml.client.remote_command import RemoteCommand  # imported late for startup time

        remote = await RemoteCommand.start(self._transport, job_path(job_id, "exec"), command, rank)
        source = io.BytesIO(stdin) if isinstance(stdin, bytes) else stdin
        return await remote.attend(
            source, stdout or _StandardStream("stdout"), stderr or _StandardStream("stderr")
        )


class BlockingInspectionCalls:
    """Synchronous versions of the ``InspectionCalls`` methods, for ``Client``."""

    stacks = blocking(InspectionCalls.stacks)
    exec = blocking(InspectionCalls.exec)


class _StandardStream:
    """A binary writer for this process's stdout or stderr, which in a notebook accepts only text."""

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
