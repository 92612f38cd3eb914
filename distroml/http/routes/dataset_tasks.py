"""Routes that register, verify and prepare datasets. Each creates a task and a job, which the client polls."""

from __future__ import annotations

import asyncio
import secrets
from typing import Annotated, Final

from aiohttp import web
from msgspec import UNSET, Meta, Raw, Struct, field, json
from msgspec.structs import replace

from distroml.errors import (
    CodeMissing,
    DataAway,
    InvalidDataset,
    InvalidSpec,
    InvalidTree,
    NotBuilt,
    NotFound,
    QuotaExceeded,
    StoreError,
)
from distroml.http.auth.references import check_dataset_url, sender_of
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, propose_or_raise, replay_headers, write_fields
from distroml.http.routes.datasets import (
    DATASET_PARAMETERS,
    WriteQuery,
    named_version,
    project_to_write,
)
from distroml.http.server.limits import Query, Read
from distroml.http.server.request_keys import REQUEST_SPAN
from distroml.http.views.datasets import TaskView, task_view
from distroml.model import NodeStatus, levels
from distroml.model.accounts import Role
from distroml.model.commands import Outcome
from distroml.model.commands.datasets import StartDatasetTask
from distroml.model.datasets.dataset import Parsing, name_problem, versions_of
from distroml.model.datasets.task_jobs import Order, Preparation, preparing, spec_of, verification
from distroml.model.levels import Feature
from distroml.runtime.datasets.stores.opening import at_commit
from distroml.spec import MAX_WORKERS
from distroml.spec.store_urls import HUB, data_url, parse_data_url

_Name = Annotated[
    str, Meta(max_length=255, description="dataset name; the cluster assigns version numbers")
]
_Place = Annotated[
    str,
    Meta(
        max_length=2048,
        description="a directory or file that all nodes see, or file://, s3://, gs://, az:// or hf://; never credentials",
    ),
]
_Workers = Annotated[
    int,
    Meta(
        ge=1,
        le=MAX_WORKERS,
        description="number of workers for the task's job; null: one per node with slots",
    ),
]
_Count = Annotated[int, Meta(ge=1, le=2**62)]


class Registration(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to register files as a version of a dataset."""

    name: _Name
    url: _Place
    project: Annotated[str, Meta(max_length=63)] | None = None
    parsing: Parsing = Parsing()
    total_samples: (
        Annotated[
            _Count, Meta(description="expected number of samples; the task fails on a mismatch")
        ]
        | None
    ) = None
    shard_size: (
        Annotated[
            _Count, Meta(description="minimum number of samples that get_shard assigns together")
        ]
        | None
    ) = None
    shuffle: Annotated[
        bool,
        Meta(description="whether jobs shuffle the dataset; false: they read it in file order"),
    ] = True
    workers: _Workers | None = None
    reread: Annotated[
        bool,
        Meta(description="read all files, also those that seem unchanged since the last version"),
    ] = False


class Verification(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Options for verifying the files of a dataset version against its index."""

    workers: _Workers | None = None


class PrepareRequest(Preparation, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to derive a new dataset from an existing one."""

    name: _Name = field(name="as")
    to: (
        Annotated[_Place, Meta(title="destination of the new files; null: under the source")] | None
    ) = None
    workers: _Workers | None = None

    @property
    def preparation(self) -> Preparation:
        return Preparation(**{name: getattr(self, name) for name in Preparation.__struct_fields__})


async def register(call: Call, query: Query) -> web.StreamResponse:
    """Start a task that indexes files and registers them as a version of a dataset.

    Poll the URL in the ``Location`` header for the result. Registering the same files again, at the same URL and with
    the same options, yields the same version.
    """
    body = await body_as(call, Registration)
    order = Order(
        kind="index",
        project=await project_to_write(call, body.project),
        name=_checked_name(body.name, "name"),
        url=data_url(parse_data_url(body.url, "url")),
        parsing=body.parsing,
        total_samples=body.total_samples,
        shard_size=body.shard_size,
        shuffle=body.shuffle,
    )
    check_dataset_url(call.caller, call.services.state(), order.project, order.url, "url")
    if not body.reread:
        order = await _with_previous(call, order)
    return await _start_task(call, order, _as_hashed(body))


async def verify(call: Call, query: WriteQuery) -> web.StreamResponse:
    """Start a task that verifies every byte of a dataset version's files against its index.

    Poll the URL in the ``Location`` header for the result.
    """
    body = await body_as(call, Verification)
    if (reply := await _replayed_response(call, body)) is not None:
        return reply
    return await _start_task(call, verification(named_version(call, Role.SUBMIT)), body)


async def prepare(call: Call, query: WriteQuery) -> web.StreamResponse:
    """Start a task that creates a new dataset by tokenizing, filtering or splitting an existing one.

    Poll the URL in the ``Location`` header for the result.
    """
    body = await body_as(call, PrepareRequest)
    name = _checked_name(body.name, "as")
    target_url = None if body.to is None else data_url(parse_data_url(body.to, "to"))
    hashed = levels.sparing_preparation(body)  # hash the request as older nodes do
    if (reply := await _replayed_response(call, hashed)) is not None:
        return reply
    order = preparing(named_version(call, Role.SUBMIT), name, body.preparation, target_url)
    check_dataset_url(call.caller, call.services.state(), order.project, order.url, "to")
    return await _start_task(call, order, hashed)


async def get_task(call: Call, query: Read) -> web.StreamResponse:
    """Return a dataset task by the id of its job. The task remains available after the job is deleted."""
    task = call.services.state().dataset_tasks.get(call.job_id)
    if task is None:
        raise NotFound(
            f"There is no task of a dataset with the job '{call.job_id}', or it ended long ago.",
            field="job_id",
        )
    return json_response(task_view(task))


def _checked_name(name: str, where: str) -> str:
    if problem := name_problem(name):
        raise InvalidSpec(problem, field=where)
    return name


def _as_hashed(body: Registration) -> Registration:
    """Return the form of a registration that is hashed to recognize retries.

    Newer fields are omitted unless they are set, so that nodes of an older version compute the same hash.
    """
    parsing: object = levels.sparing_parsing(body.parsing)
    if isinstance(parsing, dict):  # keep the field order; a dict's keys would be sorted
        parsing = Raw(json.encode(parsing))
    return replace(body, parsing=parsing, reread=body.reread or UNSET)


async def _with_previous(call: Call, order: Order) -> Order:
    """Set ``order.previous`` to the dataset's newest version at the same location, so that its index can be reused.

    The order is unchanged if some nodes do not support reuse yet.
    """
    if call.services.state().level < Feature.REUSED_SCANS:
        return order
    # That version may have just been committed through another node.
    await call.services.read_barrier(call.settings.write_timeout_s)
    versions = versions_of(call.services.state().datasets, order.project, order.name)
    candidates = (
        version for version in reversed(versions) if _is_same_place(version.url, order.url)
    )
    return replace(order, previous=next(candidates, None))


def _is_same_place(url: str, other: str) -> bool:
    """Return whether two dataset URLs are the same location for the purpose of detecting unchanged files.

    All Hugging Face Hub URLs match: each commit has its own URL, but its files are identified by content hashes.
    """
    return url == other or all(location.startswith("hf://") for location in (url, other))


async def _replayed_response(call: Call, body: object) -> web.Response | None:
    """Catch up with the log, and return the original response if the request is a retry.

    A retry must not resolve its source dataset again, which may have been removed or have a newer version by now.
    """
    # The first attempt, and the newest version of a name, may have been committed at another node a moment ago.
    await call.services.read_barrier(call.settings.write_timeout_s)
    first = call.scope.first_outcome(**write_fields(call, body))
    return None if first is None else _task_response(call, first)


async def _start_task(
    call: Call, order: Order, body: Registration | Verification | PrepareRequest
) -> web.Response:
    """Propose a dataset task with its job, and return the 202 response."""
    if order.kind == "index" and order.url.startswith(f"{HUB}://"):
        # Pin one commit for all ranks and later readers. A retry must not depend on the hub.
        if (reply := await _replayed_response(call, body)) is not None:
            return reply
        order = replace(order, url=await asyncio.to_thread(at_commit, order.url))
    state = call.services.state()
    alive = (node for node in state.nodes.values() if node.status is NodeStatus.ALIVE)
    hosts = sum(node.slots > 0 and not node.drained for node in alive)
    command = StartDatasetTask(
        **write_fields(call, body),
        job_id=f"job-{secrets.token_hex(8)}",
        run_id=f"run-{secrets.token_hex(8)}",
        spec=spec_of(order, hosts=hosts, workers=body.workers),
        traceparent=call.request.get(REQUEST_SPAN, ""),
        order=order,
    )
    if command.spec.code is not None and levels.knows(state.level, StartDatasetTask):
        sender = sender_of(call.caller, state)
        code_bytes = await call.services.uploads.secure(command.spec.code, None, sender)
        command = replace(command, code_bytes=code_bytes)
    return _task_response(call, await propose_or_raise(call, command))


def _task_response(call: Call, outcome: Outcome) -> web.Response:
    task = call.services.state().dataset_tasks.get(outcome.job_id or "")
    if task is None:
        raise NotFound(
            f"The task with the job '{outcome.job_id}' was made by this request, and ended long ago."
        )
    location = f"/api/dataset-tasks/{task.job_id}"
    response = json_response(task_view(task), status=202, Location=location)
    response.headers.update(replay_headers(outcome))
    return response


_STARTED: Final = (
    ResponseSpec(202, "The task, with its job queued", TaskView, headers=("Location",)),
)
_ERRORS: Final = (InvalidSpec, NotBuilt, NotFound, QuotaExceeded)

ROUTES = (
    Route(
        method="POST",
        path="/api/datasets",
        name="registerDataset",
        summary="Register files as a version of a dataset",
        tag="datasets",
        access=Access.SUBMIT,
        handler=register,
        body=Registration,
        write=True,
        responses=_STARTED,
        errors=(*_ERRORS, InvalidDataset, DataAway),
    ),
    Route(
        method="POST",
        path="/api/datasets/{name}/verify",
        name="verifyDataset",
        summary="Verify that a dataset's files are unchanged since registration",
        tag="datasets",
        access=Access.SUBMIT,
        handler=verify,
        parameters=DATASET_PARAMETERS,
        query=WriteQuery,
        body=Verification,
        body_required=False,
        write=True,
        responses=_STARTED,
        errors=_ERRORS,
    ),
    Route(
        method="POST",
        path="/api/datasets/{name}/prepare",
        name="prepareDataset",
        summary="Derive a dataset from another by tokenizing, filtering or splitting",
        tag="datasets",
        access=Access.SUBMIT,
        handler=prepare,
        parameters=DATASET_PARAMETERS,
        query=WriteQuery,
        body=PrepareRequest,
        write=True,
        responses=_STARTED,
        errors=(*_ERRORS, CodeMissing, InvalidTree, StoreError),
    ),
    Route(
        method="GET",
        path="/api/dataset-tasks/{job_id}",
        name="getDatasetTask",
        summary="Get a task that indexes, verifies or prepares a dataset",
        tag="datasets",
        access=Access.READ,
        handler=get_task,
        query=Read,
        responses=(ResponseSpec(200, "The task", TaskView),),
        errors=(NotFound,),
    ),
)
