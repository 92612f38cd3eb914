"""Routes for externally launched workers. Every request may be retried, at any node.

These routes do not count against ``requests_max``, so that waiting workers cannot lock out other clients. Heartbeats
are also exempt from rate limits, since rejecting them would get a live worker declared lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec
from aiohttp import web

from distroml.consensus.handlers import group_rounds
from distroml.consensus.handlers.change import Refused
from distroml.consensus.handlers.worker_groups import find_group
from distroml.errors import QuotaExceeded, TooManyRequests, Unavailable, WorkerFenced, WorkerLost
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.routes.worker_groups import (
    GROUP_PATH,
    PARAMETERS,
    TAG,
    InProject,
    group_name,
    refusals_as_errors,
)
from distroml.http.server.throttling import Share
from distroml.http.views import worker_groups as views
from distroml.model.accounts import Role
from distroml.model.commands import worker_groups as c
from distroml.model.worker_groups import ExternalWorker, RankFile, WorkerGroup
from distroml.runtime.coordinator.worker_groups.expiry import Heartbeat

CONFIRM_TIMEOUT_S = 2.0
"""The read barrier timeout, after which a partitioned node returns 503 so that workers try another node."""

_Arrival = TypeVar("_Arrival", c.ArriveAtRound, c.ReportRankFile)


async def register(
    call: Call, project: str, body: views.RegistrationRequest
) -> views.RegistrationView:
    """Register a worker for a rank in a group, and return the session for its later requests.

    Any process that previously held the rank is fenced. If the group has made progress, a new generation starts.
    """
    worker = ExternalWorker(
        worker_id=body.worker_id,
        session=body.session or secrets.token_hex(16),
        ip=body.ip,
        port=body.port,
        heartbeat_timeout_s=body.heartbeat_timeout_s,
        registered_by=call.caller.name if call.caller.subject else "",
    )
    command = c.RegisterWorker(
        project=project,
        group=group_name(call),
        rank=body.rank,
        world_size=body.world_size,
        worker=worker,
        previous_session=body.previous_session,
        damaged_step=body.damaged_step,
    )
    await _propose(call, command)
    group = _group(call, project)
    return views.RegistrationView(
        project=project,
        group=group.name,
        rank=body.rank,
        session=worker.session,
        generation=group.generation,
        checkpoint_step=group.checkpoint.step if group.checkpoint else None,
    )


async def heartbeat(call: Call, project: str, body: views.WorkerRequest) -> views.HeartbeatView:
    """Report that a worker is alive, and return the group's generation and lost ranks.

    Send several heartbeats per ``heartbeat_timeout_s``. After a 503, retry at another node.
    """
    call.services.groups.heartbeat(Heartbeat(**_sender(call, project, body)))
    await call.services.read_barrier(CONFIRM_TIMEOUT_S)
    group = _group(call, project)
    group_rounds.check_member(group, body.rank, body.session)
    return views.HeartbeatView(generation=group.generation, lost=list(group.lost))


async def leave(call: Call, project: str, body: views.WorkerRequest) -> views.WorkerGroupRow:
    """Report that a worker is leaving its group. Ranks that are waiting for it are notified immediately."""
    await _propose(call, c.LeaveGroup(**_sender(call, project, body)))
    return views.group_row(_group(call, project))


async def meet(call: Call, project: str, body: views.BarrierRequest) -> views.WaitView:
    """Enter a barrier or an agreement, and wait up to ``wait_s`` for all other ranks of the group.

    Repeat the request until ``done`` is true. For an agreement, ``value`` then holds the agreed value.
    """
    command = c.ArriveAtRound(**_sender(call, project, body), round=body.round, name=body.name)
    if isinstance(body, views.AgreementRequest):
        value = msgspec.json.encode(body.value).decode()
        command = msgspec.structs.replace(command, rule=body.rule, value=value)

    def view(group: WorkerGroup) -> views.WaitView:
        if group.last_round is not None and group.rounds > body.round:
            return views.WaitView(done=True, value=msgspec.Raw(group.last_round.result))
        arrived = group.open_round.values if group.open_round else ()
        return views.WaitView(done=False, missing=group.missing({*arrived, body.rank}))

    return await _arrive_and_wait(call, command, group_rounds.arrive, view, body.wait_s)


async def report_file(call: Call, project: str, body: views.RankFileRequest) -> views.WaitView:
    """Report a rank's durable checkpoint file, and wait up to ``wait_s`` for the checkpoint to be committed.

    The checkpoint is committed when all ranks have reported the same step. Repeat the request until ``done`` is true.
    """
    file = RankFile(path=body.path, sha256=body.sha256, size_bytes=body.size_bytes)
    command = c.ReportRankFile(**_sender(call, project, body), step=body.step, file=file)

    def view(group: WorkerGroup) -> views.WaitView:
        if group.checkpoint is not None and group.checkpoint.step == body.step:
            return views.WaitView(done=True, value=group.checkpoint.files[body.rank])
        arrived = group.saving.files if group.saving else ()
        return views.WaitView(done=False, missing=group.missing({*arrived, body.rank}))

    return await _arrive_and_wait(call, command, group_rounds.report, view, body.wait_s)


async def _arrive_and_wait(
    call: Call,
    command: _Arrival,
    record: Callable[[WorkerGroup, _Arrival], WorkerGroup],
    view: Callable[[WorkerGroup], views.WaitView],
    wait_s: float,
) -> views.WaitView:
    """Record a worker's arrival in the log unless it is already there, then wait once for the group to change.

    Nothing is proposed after the wait, because only another request proves that the worker is still alive.

    Args:
        record: applies the command to a group locally. It returns the same object if the arrival is already recorded.
        view: builds the response from the group's state.
    """

    def is_news() -> bool:
        group = _group(call, command.project)
        return record(group, command) is not group

    unrecorded = False
    with contextlib.suppress(Refused):  # this node may be behind
        unrecorded = is_news()
    if not unrecorded:
        await call.services.read_barrier(CONFIRM_TIMEOUT_S)
    if is_news():
        await _propose(call, command)
    group = _group(call, command.project)
    if not is_news() and not view(group).done:
        with Share(call.services.groups.gate, call.caller.subject):
            await call.services.groups.wait(group, call.closing, wait_s)
    if call.closing.is_set():
        raise call.closing.refusal or Unavailable("This node is stopping; ask another one.")
    group = _group(call, command.project)
    record(group, command)  # raises if a worker was lost meanwhile
    return view(group)


async def _propose(call: Call, command: c.WorkerGroupCommand) -> None:
    slots, timeout_s = call.services.groups.proposals, call.settings.write_timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            await slots.acquire()
    except TimeoutError:
        raise Unavailable("Too many workers wait for the log here; try again.") from None
    try:
        await propose_or_raise(call, command)
    finally:
        slots.release()


def _group(call: Call, project: str) -> WorkerGroup:
    return find_group(call.services.state(), project, group_name(call))


def _sender(call: Call, project: str, body: views.WorkerRequest) -> dict[str, Any]:
    return {
        "project": project,
        "group": group_name(call),
        "rank": body.rank,
        "session": body.session,
    }


def _route(
    verb: str,
    name: str,
    summary: str,
    serve: Callable[[Call, str, Any], Awaitable[msgspec.Struct]],
    body: type[msgspec.Struct],
    response: type[msgspec.Struct],
) -> Route:
    async def handler(call: Call, query: InProject) -> web.StreamResponse:
        project = project_of(call, Role.SUBMIT, query.project)
        request = await body_as(call, body)
        with refusals_as_errors():
            return json_response(await serve(call, project, request))

    handler.__doc__ = serve.__doc__
    return Route(
        method="POST",
        path=f"{GROUP_PATH}/{verb}",
        parameters=PARAMETERS,
        name=name,
        summary=summary,
        tag=TAG,
        access=Access.SUBMIT,
        handler=handler,
        query=InProject,
        body=body,
        responses=(ResponseSpec(200, "", response),),
        errors=(WorkerFenced, WorkerLost, QuotaExceeded, TooManyRequests),
        proposes=True,
        gated=False,
        rate_limited=serve is not heartbeat,
    )


ROUTES = (
    _route(
        "register",
        "registerWorker",
        "Register a worker as a rank of a worker group",
        register,
        views.RegistrationRequest,
        views.RegistrationView,
    ),
    _route(
        "heartbeat",
        "sendHeartbeat",
        "Send a worker's heartbeat",
        heartbeat,
        views.WorkerRequest,
        views.HeartbeatView,
    ),
    _route(
        "barrier", "waitAtBarrier", "Wait for all ranks", meet, views.BarrierRequest, views.WaitView
    ),
    _route(
        "agree",
        "agreeOnValue",
        "Agree with all ranks on a value",
        meet,
        views.AgreementRequest,
        views.WaitView,
    ),
    _route(
        "checkpoint",
        "reportCheckpoint",
        "Report a rank's durable file, and wait for the commit",
        report_file,
        views.RankFileRequest,
        views.WaitView,
    ),
    _route(
        "leave",
        "leaveWorkerGroup",
        "Report that a worker is leaving",
        leave,
        views.WorkerRequest,
        views.WorkerGroupRow,
    ),
)
