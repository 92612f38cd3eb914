"""What nodes ask each other about the ranks that they run. Every request may be lost or repeated."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.model.jobs.stacks import Stacks

CHUNK_BYTES = 512 * 1024
"""Most bytes of one stream of a command that travel at once, and about as many wait on its node."""
POLL_S = 2.0
"""How long a request waits for output, or for buffer space for input; clients give up on a node after 6 s."""
LEASE_S = 15.0
"""A command is ended when its client has not asked about it for this long."""

Offset = Annotated[int, Meta(ge=0, le=2**53)]
Chunk = Annotated[bytes, Meta(max_length=CHUNK_BYTES)]


class TakeStacks(Struct, frozen=True, tag=True):
    """Of your ranks of this generation."""

    job_id: str
    generation: int
    is_script: bool


class ExecName(Struct, frozen=True):
    """Names a command on its node. Nobody but the caller who started it can spell it."""

    job_id: str
    caller: str
    token: str


class StartExec(Struct, frozen=True, tag=True):
    """Run a command beside this rank, unless there is one of this name."""

    name: ExecName
    generation: int
    rank: int
    command: tuple[str, ...]


class ReadOutput(Struct, frozen=True, tag=True):
    """Send what follows these offsets; what is before them has arrived."""

    name: ExecName
    stdout_offset: Offset
    stderr_offset: Offset


class WriteInput(Struct, frozen=True, tag=True):
    name: ExecName
    offset: Offset
    data: Chunk
    eof: bool


class EndExec(Struct, frozen=True, tag=True):
    name: ExecName


class Taken(Struct, frozen=True, tag=True):
    stacks: Stacks


class Output(Struct, frozen=True, tag=True):
    stdout: bytes
    stderr: bytes
    exit_code: int | None
    """Comes with the last bytes."""


class Written(Struct, frozen=True, tag=True):
    offset: int
    """The offset at which the input continues."""
    closed: bool


class Done(Struct, frozen=True, tag=True):
    """The response to a request that has no result."""


class Refusal(Struct, frozen=True, tag=True):
    slug: str
    detail: str


Request = TakeStacks | StartExec | ReadOutput | WriteInput | EndExec
Response = Taken | Output | Written | Done | Refusal


class Envelope(Struct, frozen=True):
    """Learners have no links with each other, so a voter may have to pass it on."""

    source: str
    target: str
    number: int
    message: Request | Response
