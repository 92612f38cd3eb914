"""Looking into a running job: the stacks of its ranks, and commands beside them.

The streams of a command are polled by offset. So each request may go to any node, through any proxy, and may be repeated.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from distroml.consensus.handlers.inspection import without_ranks
from distroml.errors import Conflict, InvalidRequest, NotBuilt, NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.handling.writes import body_as, proposed
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.commands.inspection import ExecInJob
from distroml.model.jobs.stacks import Stack, Unanswered
from distroml.runtime.inspection import wire

MAX_WORDS = 4096
TOKEN_CHARS = 32
_EXEC_ID = re.compile(rf"([0-9a-f]{{{TOKEN_CHARS}}})-(.+)")


class StacksView(Struct, frozen=True, kw_only=True):
    """The Python stacks of all ranks. Main threads come first, and of those the ones that fewest ranks share."""

    job_id: str
    generation: int
    taken_at: Timestamp
    nodes: Annotated[list[str], Meta(description="the node of each rank")]
    stacks: tuple[Stack, ...]
    unanswered: tuple[Unanswered, ...]
    left_out: Annotated[int, Meta(description="entries that did not fit")]


class ExecRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    command: Annotated[
        tuple[str, ...],
        Meta(min_length=1, max_length=MAX_WORDS, description="program and arguments; no shell"),
    ]
    rank: Annotated[int, Meta(ge=0, le=65_535)] = 0
    key: Annotated[
        str,
        Meta(max_length=255, description="the same request with it starts no second command"),
    ] = ""


class ExecView(Struct, frozen=True, kw_only=True):
    """A command that has been started."""

    job_id: str
    exec_id: str
    rank: int
    node: str
    lease_s: Annotated[float, Meta(description="it is ended after so long without a request")]


class OutputRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How many bytes of each stream have arrived; those are then forgotten."""

    stdout_offset: wire.Offset = 0
    stderr_offset: wire.Offset = 0


class OutputView(Struct, frozen=True, kw_only=True):
    stdout: bytes
    stderr: bytes
    exit_code: Annotated[
        int | None, Meta(description="comes with the last bytes; 128 + N after signal N")
    ]


class InputRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    offset: wire.Offset = 0
    data: wire.Chunk = b""
    eof: bool = False


class InputView(Struct, frozen=True, kw_only=True):
    offset: Annotated[int, Meta(description="bytes taken so far; send the rest again")]
    closed: Annotated[bool, Meta(description="nothing more is taken")]


async def get_stacks(call: Call, query: Read) -> web.StreamResponse:
    """Ask every rank now. One that cannot respond is named with the reason."""
    job, now = job_of(call), call.now
    if why := without_ranks(job):
        raise Conflict(why)
    assert job.at_work is not None
    taken = await call.services.inspection.stacks(job)
    return json_response(
        StacksView(
            job_id=job.job_id,
            generation=job.at_work.number,
            taken_at=timestamp(now),
            nodes=[member.node for member in job.at_work.members],
            stacks=taken.stacks,
            unanswered=taken.unanswered,
            left_out=taken.left_out,
        )
    )


async def start_exec(call: Call, query: Query) -> web.StreamResponse:
    """Run a command in the job's directory and environment, as its user and within its limits."""
    asked = await body_as(call, ExecRequest)
    if not asked.command[0] or any("\0" in word for word in asked.command):
        raise InvalidRequest(
            "command must begin with a program, and no word may have a NUL character.",
            field="command",
        )
    await proposed(call, ExecInJob(job_id=call.job_id, rank=asked.rank))
    job = job_of(call)
    generation = job.at_work
    if without_ranks(job) or generation is None or asked.rank >= len(generation.members):
        raise Conflict(f"The ranks of job '{job.job_id}' have just changed; try again.")
    node = generation.members[asked.rank].node
    unique = msgspec.json.encode(asked) if asked.key else secrets.token_bytes()
    token = hashlib.sha256(unique).hexdigest()[:TOKEN_CHARS]
    name = wire.ExecName(job.job_id, call.caller.subject, token)
    start = wire.StartExec(name, generation.number, asked.rank, asked.command)
    await call.services.inspection.start_exec(node, start)
    started = ExecView(
        job_id=job.job_id,
        exec_id=f"{token}-{node}",
        rank=asked.rank,
        node=node,
        lease_s=wire.LEASE_S,
    )
    return json_response(started, status=201)


async def read_output(call: Call, query: Query) -> web.StreamResponse:
    """What a command has written after these offsets, with secrets masked; waits two seconds at most for some."""
    asked = await body_as(call, OutputRequest)
    node, name = _exec_of(call)
    read = wire.ReadOutput(name, asked.stdout_offset, asked.stderr_offset)
    output = await call.services.inspection.read_output(node, read)
    return json_response(
        OutputView(stdout=output.stdout, stderr=output.stderr, exit_code=output.exit_code)
    )


async def write_input(call: Call, query: Query) -> web.StreamResponse:
    """Add to a command's standard input, or close it. An empty body only renews the lease."""
    asked = await body_as(call, InputRequest)
    node, name = _exec_of(call)
    write = wire.WriteInput(name, asked.offset, asked.data, asked.eof)
    written = await call.services.inspection.write_input(node, write)
    return json_response(InputView(offset=written.offset, closed=written.closed))


async def end_exec(call: Call, query: Query) -> web.StreamResponse:
    """End a command with all that it has started, and discard its output."""
    await limits.read_nothing(call.request, call.settings)
    node, name = _exec_of(call)
    await call.services.inspection.end_exec(node, wire.EndExec(name))
    return web.Response(status=204)


def _exec_of(call: Call) -> tuple[str, wire.ExecName]:
    """The node and the name of the command in the path."""
    job, found = job_of(call), _EXEC_ID.fullmatch(call.request.match_info["exec_id"])
    if found is None:
        raise NotFound("There is no such command.", field="exec_id")
    return found[2], wire.ExecName(job.job_id, call.caller.subject, found[1])


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/stacks",
        name="getStacks",
        summary="The Python stacks of all ranks",
        tag="jobs",
        access=Access.READ,
        handler=get_stacks,
        query=Read,
        responses=(ResponseSpec(200, "Equal stacks in groups", StacksView),),
        errors=(Conflict,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/exec",
        name="startExec",
        summary="Run a command beside a rank",
        tag="jobs",
        access=Access.SUBMIT,
        handler=start_exec,
        body=ExecRequest,
        proposes=True,
        responses=(ResponseSpec(201, "The command runs", ExecView),),
        errors=(NotBuilt,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/exec/{exec_id}/output",
        name="readExecOutput",
        summary="Read the output and the exit code of a command",
        tag="jobs",
        access=Access.SUBMIT,
        handler=read_output,
        body=OutputRequest,
        body_required=False,
        responses=(ResponseSpec(200, "The next bytes, perhaps none", OutputView),),
        errors=(Conflict,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/exec/{exec_id}/input",
        name="writeExecInput",
        summary="Send a command its input",
        tag="jobs",
        access=Access.SUBMIT,
        handler=write_input,
        body=InputRequest,
        body_required=False,
        responses=(ResponseSpec(200, "How far the input has come", InputView),),
        errors=(Conflict,),
    ),
    Route(
        method="DELETE",
        path="/api/jobs/{job_id}/exec/{exec_id}",
        name="endExec",
        summary="End a command",
        tag="jobs",
        access=Access.SUBMIT,
        handler=end_exec,
        responses=(ResponseSpec(204, "It is being ended, or had ended"),),
        errors=(Conflict,),
    ),
)
