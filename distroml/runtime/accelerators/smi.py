"""Queries GPUs by running ``nvidia-smi``.

The agent never loads the driver's library, since a faulty driver can block callers even after SIGKILL.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from typing import BinaryIO, Final

from distroml.runtime.accelerators import smi_output
from distroml.runtime.accelerators.smi_output import Card

TIMEOUT_S: Final = 30.0
"""The timeout of one call. Without persistence mode, initializing each GPU takes seconds."""
MAX_OUTPUT_BYTES: Final = 2**20
MAX_ERROR_CHARS: Final = 200
_OTHER_PLACES: Final = ("/usr/local/nvidia/bin", "/usr/lib/wsl/lib")
"""The directories in which GKE and WSL install ``nvidia-smi``."""
_NEEDED: Final = ("uuid", "index", "name")


class QueryFailed(Exception):
    """``nvidia-smi`` failed to report the host's GPUs."""

    def __init__(self, problem: str, output: str = "") -> None:
        super().__init__(problem)
        self.output = output


class QueryHangs(QueryFailed):
    """``nvidia-smi`` timed out or is stuck in the driver."""


def find_program(environ: Mapping[str, str]) -> str | None:
    places = (environ.get("PATH", os.defpath), *_OTHER_PLACES)
    return shutil.which("nvidia-smi", path=os.pathsep.join(places))


class Smi:
    """An async wrapper around ``nvidia-smi`` that runs one call at a time.

    Its methods raise ``QueryFailed`` if the program cannot start or times out.
    """

    def __init__(self, program: str, environ: Mapping[str, str], timeout_s: float) -> None:
        self._program, self._environ, self._timeout_s = program, environ, timeout_s
        self._fields = list(smi_output.FIELDS)
        self._child: asyncio.subprocess.Process | None = None
        self.lacks_handle = False
        """Whether the last completed query failed to open one of the host's GPUs."""

    async def cards(self) -> list[Card]:
        """Return all physical GPUs that respond, ordered by index.

        Raises:
            QueryFailed: the call failed, or listed no GPU without stating that there are none.
        """
        output = await self._query()
        self.lacks_handle = smi_output.NO_HANDLE in output
        cards = smi_output.cards(output, self._fields)
        if smi_output.reports_lost_gpu(output):
            # Older drivers stop at the first lost GPU, but the others can still be queried by id.
            rest = (await self.listed()).keys() - {card.device.uuid for card in cards}
            if rest:
                more = await self._query(f"--id={','.join(sorted(rest))}")
                cards += smi_output.cards(more, self._fields)
            if not cards or rest - {card.device.uuid for card in cards}:
                raise _failure(output)
        if not cards and smi_output.NO_DEVICES not in output:
            raise _failure(output)
        return sorted(cards, key=lambda card: card.device.index)

    async def listed(self) -> dict[str, dict[str, str]]:
        return smi_output.listed(await self._run("-L"))

    async def nvlinks(self) -> dict[int, tuple[int, ...]]:
        return smi_output.nvlinks(await self._run("topo", "-m"))

    async def cuda_version(self) -> str:
        """Return the newest CUDA version that the driver supports, or "".

        This avoids the default summary, which can wait 20 s for the Fabric Manager on NVSwitch hosts.
        """
        return smi_output.cuda_version(await self._run("-q", "-d", "COMPUTE"))

    async def _query(self, *arguments: str) -> str:
        while True:
            query = f"--query-gpu={','.join(self._fields)}"
            output = await self._run(query, "--format=csv,noheader,nounits", *arguments)
            unknown = smi_output.unknown_field(output)
            if unknown not in self._fields or unknown in _NEEDED:
                return output
            self._fields.remove(unknown)

    async def _run(self, *arguments: str) -> str:
        """Run ``nvidia-smi`` and return its output.

        A nonzero exit code is ignored, because one faulty GPU causes it even if the others respond.
        """
        if self._child is not None and self._child.returncode is None:
            raise QueryHangs(f"nvidia-smi (pid {self._child.pid}) hangs in the driver")
        try:
            return await self._call(arguments)
        except TimeoutError:
            raise QueryHangs(f"nvidia-smi did not respond within {self._timeout_s:g} s") from None
        except OSError as error:
            raise QueryFailed(f"{self._program} cannot be started: {error.strerror}") from error
        finally:
            if self._child is not None and self._child.returncode is None:
                with contextlib.suppress(OSError):  # do not wait: the process may never exit
                    os.killpg(self._child.pid, signal.SIGKILL)

    async def _call(self, arguments: Sequence[str]) -> str:
        # Not asyncio's pipe, which stays open for as long as the child lives.
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb", buffering=0) as pipe:
            try:
                child = self._child = await asyncio.create_subprocess_exec(
                    self._program,
                    *arguments,
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=writing,
                    stderr=writing,
                    env=self._environ,
                    start_new_session=True,
                )
            finally:
                os.close(writing)
            async with asyncio.timeout(self._timeout_s):
                output = await _read_all(pipe)
                exit_code = await child.wait()
        if exit_code < 0:  # its output may lack GPUs
            raise QueryFailed(f"nvidia-smi was ended by signal {-exit_code}")
        return output.decode(errors="replace")


async def _read_all(pipe: BinaryIO) -> bytes:
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, pipe)
    try:
        await reader.readexactly(MAX_OUTPUT_BYTES)
    except asyncio.IncompleteReadError as ended:
        return ended.partial
    finally:
        transport.close()
    raise QueryFailed(f"nvidia-smi printed more than {MAX_OUTPUT_BYTES} bytes")


def _failure(output: str) -> QueryFailed:
    excerpt = " ".join(output.split())[:MAX_ERROR_CHARS] or "(no output)"
    return QueryFailed(f"nvidia-smi lists no GPU: {excerpt}", output)
