"""``distroml exec``: run a command in the environment of a running job's rank."""

from __future__ import annotations

import codecs
import io
import os
import select
import shlex
import sys
from typing import Annotated

from cyclopts import Parameter

from distroml.cli.context import Ctx, JobReference, print_json_line
from distroml.cli.lookup import Use, find_job
from distroml.client import AsyncClient
from distroml.errors import InvalidRequest


def exec(
    job_id: JobReference,
    /,
    *,
    rank: int = 0,
    command: Annotated[str, Parameter(show=False)] = "",
    ctx: Ctx,
) -> int:
    """Run a command in a job's directory and environment, as in 'distroml exec ID -- ls -l'.

    Standard input is forwarded, without a terminal, and the command's exit code is returned. Files that it writes in the
    working directory become the job's files. The command ends with the job, on Ctrl-C, or 15 seconds after this client
    has died. A rank can run 16 commands at once.

    Args:
        rank: the rank on whose node it runs.
    """
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    if not words:
        raise InvalidRequest(f"A command goes after --, as in 'distroml exec {job_id} -- ls -l'.")
    lines = [_JsonLines(name) for name in ("stdout", "stderr")] if ctx.json else []
    stdin = _Descriptor(0) if _is_open(0) else io.BytesIO()  # before a socket can reuse fd 0

    async def work(client: AsyncClient) -> int:
        job = await find_job(client, job_id, Use.STEER)
        stdout, stderr = lines or (_Descriptor(1), _Descriptor(2))
        return await client.exec(
            job["job_id"], words, rank=rank, stdin=stdin, stdout=stdout, stderr=stderr
        )

    exit_code = ctx.run(work)
    for stream in lines:
        stream.write(b"")
    if ctx.json:
        print_json_line({"exit_code": exit_code})
    return exit_code


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


class _Descriptor:
    """An unbuffered stream over a file descriptor, which may be non-blocking.

    Python's buffered streams are avoided because a blocked thread would hold their locks at exit.
    """

    def __init__(self, number: int) -> None:
        self._number = number

    def read(self, size: int, /) -> bytes:
        if sys.platform != "win32":  # on Windows, select accepts only sockets
            select.select([self._number], [], [])
        try:
            return os.read(self._number, size)
        except OSError as error:
            raise InvalidRequest(
                f"The standard input cannot be read ({error.strerror}); add '< /dev/null' if the command needs none."
            ) from None

    def write(self, data: bytes, /) -> int:
        if sys.platform == "win32":  # a console shows UTF-8 only through Python's own writer
            with open(self._number, "wb", buffering=0, closefd=False) as file:
                return file.write(data)
        select.select([], [self._number], [])
        return os.write(self._number, data)

    def flush(self) -> None:
        """Do nothing, since writes are not buffered."""


class _JsonLines:
    """A writer that prints each chunk of a byte stream as a JSON line. An empty chunk ends the stream."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: bytes, /) -> int:
        if text := self._decoder.decode(data, final=not data):
            print_json_line({self._name: text})
        return len(data)

    def flush(self) -> None:
        """Do nothing, since each line is flushed when it is printed."""
