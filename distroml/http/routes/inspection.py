"""Routes that inspect a running job: the Python stacks of its ranks, and commands run next to them.

A command's input and output are addressed by byte offset, so each request can go to any node, through any proxy, and
can be retried.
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
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.commands.inspection import ExecInJob
from distroml.model.jobs.evidence.stacks import Stack, Standing, Unanswered
from distroml.runtime.inspection import wire
from distroml.runtime.inspection.verdicts.hangs import verdict_from
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict

MAX_WORDS = 4096
TOKEN_CHARS = 32
_EXEC_ID = re.compile(rf"([0-9a-f]{{{TOKEN_CHARS}}})-(.+)")


class StacksQuery(Read, frozen=True, kw_only=True):
    """Parameters of a capture of stacks."""

    force: Annotated[
        bool,
        Meta(
            description="also read a process in which a thread holds the GIL; in rare cases, that crashes it"
        ),
    ] = True
    brief: Annotated[
        bool,
        Meta(
            description="return only the verdict, the position and the oddest stack; all who ask within two seconds "
            "share one capture"
        ),
    ] = False


class StacksView(Struct, frozen=True, kw_only=True):
    """The Python stacks of all ranks, with identical ones grouped. Main threads come first, the oddest at the top."""

    job_id: str
    generation: int
    taken_at: Timestamp
    nodes: Annotated[list[str], Meta(description="the node of each rank")]
    stacks: tuple[Stack, ...]
    unanswered: tuple[Unanswered, ...]
    left_out: Annotated[int, Meta(description="number of entries omitted for size")]
    standings: Annotated[
        tuple[Standing, ...], Meta(description="what each rank is doing, and its collectives")
    ] = ()
    if_stalled: Annotated[
        Verdict | None,
        Meta(
            description="the verdict if the job makes no progress, which one capture cannot tell; its evidence "
            "says where the ranks stand, and blames nobody"
        ),
    ] = None
    is_computing: Annotated[
        bool, Meta(description="whether a rank that waits for no other was using the CPU")
    ] = False
    position: Annotated[
        str,
        Meta(
            description="with brief, a digest that stays the same while no rank enters, starts or completes a collective"
        ),
    ] = ""


class ExecRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A command to run on the node, and in the environment, of one of a job's ranks."""

    command: Annotated[
        tuple[str, ...],
        Meta(min_length=1, max_length=MAX_WORDS, description="program and arguments; no shell"),
    ]
    rank: Annotated[int, Meta(ge=0, le=65_535)] = 0
    key: Annotated[
        str,
        Meta(
            max_length=255, description="idempotency key; a retry does not start a second command"
        ),
    ] = ""


class ExecView(Struct, frozen=True, kw_only=True):
    """A command that has been started."""

    job_id: str
    exec_id: str
    rank: int
    node: str
    lease_s: Annotated[
        float, Meta(description="seconds without a request after which the command is terminated")
    ]


class OutputRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The number of bytes already received from each output stream. The node then discards those bytes."""

    stdout_offset: wire.Offset = 0
    stderr_offset: wire.Offset = 0


class OutputView(Struct, frozen=True, kw_only=True):
    """The next output of a command, base64-encoded, and its exit code once it has finished."""

    stdout: bytes
    stderr: bytes
    exit_code: Annotated[
        int | None,
        Meta(description="exit code, sent with the final output; 128 + N after signal N"),
    ]


class InputRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base64-encoded data for a command's standard input, starting at ``offset``. ``eof`` closes the input."""

    offset: wire.Offset = 0
    data: wire.Chunk = b""
    eof: bool = False


class InputView(Struct, frozen=True, kw_only=True):
    """The state of a command's standard input after a write."""

    offset: Annotated[int, Meta(description="bytes accepted so far; resend the rest")]
    closed: Annotated[bool, Meta(description="whether the command accepts no more input")]


async def get_stacks(call: Call, query: StacksQuery) -> web.StreamResponse:
    """Capture the current Python stacks of all ranks of a running job.

    Identical stacks are grouped. Ranks that cannot respond are listed in ``unanswered`` with the reason.
    """
    job, now = job_of(call), call.now
    if reason := without_ranks(job):
        raise Conflict(reason)
    assert job.training_generation is not None
    if query.brief:
        glance = await call.services.inspection.glance(job, force=query.force)
        capture, position = glance.stacks, glance.position
    else:
        capture, position = await call.services.inspection.stacks(job, force=query.force), ""
    nodes = {member.rank: member.node for member in job.training_generation.members}
    setting = Setting(spec=job.spec, nodes=nodes, launcher_host=call.settings.launcher_host)
    holdup = capture.holdup
    return json_response(
        StacksView(
            job_id=job.job_id,
            generation=job.training_generation.number,
            taken_at=timestamp(now),
            nodes=[*nodes.values()],
            stacks=capture.stacks,
            unanswered=capture.unanswered,
            left_out=capture.left_out,
            standings=capture.standings,
            if_stalled=verdict_from(holdup, setting) if holdup else None,
            is_computing=holdup is not None and holdup.is_computing,
            position=position,
        )
    )


async def start_exec(call: Call, query: Query) -> web.StreamResponse:
    """Start a command on a rank's node, with the job's directory, environment, user and resource limits.

    Use the returned ``exec_id`` to read its output and send input. The command is terminated after ``lease_s`` seconds
    without a request.
    """
    body = await body_as(call, ExecRequest)
    if not body.command[0] or any("\0" in word for word in body.command):
        raise InvalidRequest(
            "command must begin with a program, and no word may have a NUL character.",
            field="command",
        )
    await propose_or_raise(call, ExecInJob(job_id=call.job_id, rank=body.rank))
    job = job_of(call)
    generation = job.training_generation
    if without_ranks(job) or generation is None or body.rank >= len(generation.members):
        raise Conflict(f"The ranks of job '{job.job_id}' have just changed; try again.")
    node = generation.members[body.rank].node
    unique = msgspec.json.encode(body) if body.key else secrets.token_bytes()
    token = hashlib.sha256(unique).hexdigest()[:TOKEN_CHARS]
    name = wire.ExecName(job.job_id, call.caller.subject, token)
    start = wire.StartExec(name, generation.number, body.rank, body.command)
    await call.services.inspection.start_exec(node, start)
    started = ExecView(
        job_id=job.job_id,
        exec_id=f"{token}-{node}",
        rank=body.rank,
        node=node,
        lease_s=wire.LEASE_S,
    )
    return json_response(started, status=201)


async def read_output(call: Call, query: Query) -> web.StreamResponse:
    """Read a command's output from the given offsets, with secrets masked.

    The request waits up to two seconds for new output. The exit code is returned with the last bytes.
    """
    body = await body_as(call, OutputRequest)
    node, name = _exec_of(call)
    read = wire.ReadOutput(name, body.stdout_offset, body.stderr_offset)
    output = await call.services.inspection.read_output(node, read)
    return json_response(
        OutputView(stdout=output.stdout, stderr=output.stderr, exit_code=output.exit_code)
    )


async def write_input(call: Call, query: Query) -> web.StreamResponse:
    """Write to a command's standard input, or close it. An empty body only renews the command's lease."""
    body = await body_as(call, InputRequest)
    node, name = _exec_of(call)
    write = wire.WriteInput(name, body.offset, body.data, body.eof)
    written = await call.services.inspection.write_input(node, write)
    return json_response(InputView(offset=written.offset, closed=written.closed))


async def end_exec(call: Call, query: Query) -> web.StreamResponse:
    """Terminate a command and all processes that it started, and discard its output."""
    await limits.require_empty_body(call.request, call.settings)
    node, name = _exec_of(call)
    await call.services.inspection.end_exec(node, wire.EndExec(name))
    return web.Response(status=204)


def _exec_of(call: Call) -> tuple[str, wire.ExecName]:
    """Parse the path's ``exec_id`` into the command's node and name."""
    job, match = job_of(call), _EXEC_ID.fullmatch(call.request.match_info["exec_id"])
    if match is None:
        raise NotFound("There is no such command.", field="exec_id")
    return match[2], wire.ExecName(job.job_id, call.caller.subject, match[1])


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/stacks",
        name="getStacks",
        summary="Get the Python stack traces of all ranks",
        tag="jobs",
        access=Access.READ,
        handler=get_stacks,
        query=StacksQuery,
        responses=(ResponseSpec(200, "The stack traces, with identical ones grouped", StacksView),),
        errors=(Conflict,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/exec",
        name="startExec",
        summary="Run a command in a rank's directory and environment",
        tag="jobs",
        access=Access.SUBMIT,
        handler=start_exec,
        body=ExecRequest,
        proposes=True,
        responses=(ResponseSpec(201, "The command has started", ExecView),),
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
        responses=(ResponseSpec(200, "The next output, which may be empty", OutputView),),
        errors=(Conflict,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/exec/{exec_id}/input",
        name="writeExecInput",
        summary="Send input to a command",
        tag="jobs",
        access=Access.SUBMIT,
        handler=write_input,
        body=InputRequest,
        body_required=False,
        responses=(ResponseSpec(200, "The amount of input accepted so far", InputView),),
        errors=(Conflict,),
    ),
    Route(
        method="DELETE",
        path="/api/jobs/{job_id}/exec/{exec_id}",
        name="endExec",
        summary="Terminate a command",
        tag="jobs",
        access=Access.SUBMIT,
        handler=end_exec,
        responses=(ResponseSpec(204, "The command is being terminated, or has already exited"),),
        errors=(Conflict,),
    ),
)
