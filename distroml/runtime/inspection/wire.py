"""The inspection messages between nodes. Every request may be lost or repeated."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.model.jobs.evidence.stacks import Stacks

CHUNK_BYTES = 512 * 1024
"""The most bytes per stream in one message, and roughly the size of the node's buffer."""
POLL_S = 2.0
"""How long a request waits for output, or for room in the input buffer.

This must stay below the 6 s after which clients give up on a node.
"""
LEASE_S = 15.0
"""The time without a client request after which a command is terminated."""

Offset = Annotated[int, Meta(ge=0, le=2**53)]
Chunk = Annotated[bytes, Meta(max_length=CHUNK_BYTES)]


class TakeStacks(Struct, frozen=True, tag=True):
    """A request for the stacks of the receiving node's ranks in one generation."""

    job_id: str
    generation: int
    is_script: bool
    force: bool = True
    """Whether a process is also read without its GIL."""
    packs_groups: bool = False
    """Whether the sender understands packed members of process groups."""


class TakeGlance(Struct, frozen=True, tag=True):
    """A request to the leader for the gist of all stacks in one generation, from ``Feature.LARGE_RUNS`` on."""

    job_id: str
    generation: int
    force: bool


class ExecName(Struct, frozen=True):
    """The id of an exec command on its node. It includes the caller, so nobody else can address it."""

    job_id: str
    caller: str
    token: str


class StartExec(Struct, frozen=True, tag=True):
    """A request to run a command next to a rank, unless one with this name already exists."""

    name: ExecName
    generation: int
    rank: int
    command: tuple[str, ...]


class ReadOutput(Struct, frozen=True, tag=True):
    """A request for a command's output from the given offsets, which acknowledges all earlier bytes."""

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


class Glance(Struct, frozen=True, tag=True):
    """The gist of all ranks' stacks."""

    stacks: Stacks
    """The holdup and the oddest stack. Their ranks travel packed."""
    position: str
    """A digest that stays the same while no rank enters, starts or completes a collective."""


class Output(Struct, frozen=True, tag=True):
    stdout: bytes
    stderr: bytes
    exit_code: int | None
    """The command's exit code, set only in the response with the last output."""


class Written(Struct, frozen=True, tag=True):
    offset: int
    """The offset at which the input continues."""
    closed: bool


class Done(Struct, frozen=True, tag=True):
    """The response to a request that has no result."""


class Refusal(Struct, frozen=True, tag=True):
    slug: str
    detail: str


Request = TakeStacks | TakeGlance | StartExec | ReadOutput | WriteInput | EndExec
Response = Taken | Glance | Output | Written | Done | Refusal


class Envelope(Struct, frozen=True):
    """An inspection message with its source, target and request id.

    Learners have no links with each other, so a voter may have to relay it.
    """

    source: str
    target: str
    number: int
    message: Request | Response
