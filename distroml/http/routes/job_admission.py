"""The API's part of admitting a job: all that needs the caller, this node's observations, or I/O.

Before it, ``distroml.spec`` checks the specification by itself. After it, the state machine decides
(``consensus/handlers/admission.py``).
"""

from __future__ import annotations

import secrets
from typing import Any, NamedTuple

import msgspec
from aiohttp import web
from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.http.auth.references import check_store, sender_of, with_origin, with_predecessors
from distroml.http.handling.table import Call, project_of
from distroml.http.handling.writes import request_digest
from distroml.http.routes.pinning import check_caches, pins_for
from distroml.http.routes.webhooks import check_receiver
from distroml.http.server import limits
from distroml.http.server.request_keys import REQUEST_SPAN
from distroml.model import levels
from distroml.model.accounts import Role
from distroml.model.commands import SubmitJob
from distroml.model.commands.datasets import StartDatasetTask
from distroml.model.datasets.dataset import Pin
from distroml.model.levels import Feature
from distroml.model.nodes.inventory import Inventory
from distroml.runtime.coordinator.scheduling.eligibility import (
    exceeds_every_node,
    missing_framework,
)
from distroml.runtime.integrations.trackers.permissions import check_target
from distroml.spec import JobSpec, parse_spec, without_implied_one_node
from distroml.spec.datasets import is_built_in
from distroml.spec.frameworks.fine_tunes.model_checks import check_same_base
from distroml.spec.names import DEFAULT_PROJECT
from distroml.spec.tracking import targets_of

_ALWAYS_SENT = {
    name for name in JobSpec.__struct_fields__ if levels.of_field(JobSpec, name) < Feature.PROJECTS
}
"""The fields that a JobSpec had before there were projects."""


class Admission(NamedTuple):
    """A job that may be proposed."""

    command: SubmitJob
    unresolved: InvalidSpec | None
    """A job or dataset that it names and that was not found. To be raised only if the log refuses the job too, because
    for a retry the log has the first outcome."""
    may_spread: bool
    """It asks for one node, which the cluster cannot promise."""


class _ReadBarrier:
    """At most one for a request: after it, this node has all that was acknowledged before the request arrived."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._is_passed = False

    async def wait(self) -> None:
        if not self._is_passed:
            await self._call.services.read_barrier(self._call.settings.write_timeout_s)
            self._is_passed = True


async def admit(call: Call, body: bytes, document: Any) -> Admission:
    """Validate a specification, choose its project, check the caller's rights, resolve references and pin datasets.

    Args:
        document: the ``plain_document`` of ``body``. Only it tells a default from a value that was chosen.
    """
    barrier = _ReadBarrier(call)
    spec = asked = parse_spec(body, document)
    if call.services.state().level < Feature.ONE_NODE:
        spec = without_implied_one_node(asked, document)
    # A retry must have the same digest, even if the nodes have changed meanwhile.
    requested = spec
    if spec.resources.one_node and _exceeds_every_node(call, spec):
        await barrier.wait()  # a larger node may have joined a moment ago
        if _exceeds_every_node(call, spec):
            spec = without_implied_one_node(asked, document)
    is_chosen = spec.project != DEFAULT_PROJECT or _names_project(call.request, document)
    chosen = spec.project if is_chosen else None
    if chosen is not None and call.services.state().project(chosen) is None:
        # It may have been made at another node a moment ago.
        await barrier.wait()
    placed = replace(spec, project=project_of(call, Role.SUBMIT, chosen))
    if spec.after or spec.continues:
        # That job may have been submitted at another node a moment ago.
        await barrier.wait()
    state = call.services.state()
    check_store(call.caller, state, placed)
    named, unknown = with_origin(state, placed)
    if named.init_from and not unknown and (origin := state.known_job(named.init_from.job or "")):
        check_same_base(named, origin.spec)
    named, unresolved = with_predecessors(state, named)
    key, digits = limits.idempotency_key(call.request), secrets.token_hex(16)
    command = SubmitJob(
        key=key,
        request_sha256="" if key is None else request_digest("POST /api/jobs", bytes_of(requested)),
        job_id=f"job-{digits[:16]}",
        run_id=f"run-{digits[16:]}",
        spec=named,
        traceparent=call.request.get(REQUEST_SPAN, ""),
    )
    supported = not levels.refusal(state.level, command)
    if spec.framework != "pytorch" and supported:
        _check_framework(call, spec)
    if spec.webhook is not None and supported:
        await check_receiver(call, spec.webhook)
    if spec.tracking is not None and supported:
        # They may have been allowed at another node a moment ago.
        await barrier.wait()
        for tracker, target in targets_of(spec.tracking).items():
            check_target(call.services.state(), placed.project, tracker, target)
    # Also for a job that is not supported yet: an upgrade may finish before it is proposed.
    if spec.code is not None and state.level >= levels.of_field(JobSpec, "code"):
        sender = sender_of(call.caller, state)
        uploads, replicas = call.services.uploads, spec.checkpointing.replicas
        command = replace(command, code_bytes=await uploads.secure(spec.code, replicas, sender))
    pins, unpinned = await _pins(call, named, barrier)
    no_origin = InvalidSpec(unknown, field="init_from.job") if unknown else None
    return Admission(
        command=replace(command, datasets=pins),
        unresolved=unresolved or unpinned or no_origin,
        may_spread=spec is not asked and spec.resources.workers > 1,
    )


def bytes_of(spec: JobSpec) -> bytes:
    """Bytes that are the same for equal specifications, on nodes of all versions: a retry may reach
    another one."""
    return msgspec.json.encode(levels.oldest_encoding(spec), order="deterministic")


def _exceeds_every_node(call: Call, spec: JobSpec) -> bool:
    inventories = {name: one.report.inventory for name, one in call.services.observed().items()}
    return exceeds_every_node(spec, call.services.state(), inventories)


def _check_framework(call: Call, spec: JobSpec) -> None:
    observed = call.services.observed()
    # A node that is away counts too: it may be the one that has the framework.
    nodes = {
        name: observed[name].report.inventory if name in observed else Inventory()
        for name, node in call.services.state().nodes.items()
        if node.slots
    }
    if why := missing_framework(spec, nodes):
        raise InvalidSpec(why, field="framework")


async def _pins(
    call: Call, spec: JobSpec, barrier: _ReadBarrier
) -> tuple[tuple[Pin, ...], InvalidSpec | None]:
    """The versions that ``dataset`` means, or why it means none.

    Without its pins the log refuses the job. Only then is the error reported, since for a retry the log has the first outcome.
    """
    services = call.services
    if is_built_in(spec.dataset):
        return (), None
    if not levels.knows(services.state().level, StartDatasetTask):
        if isinstance(spec.dataset, str) and "@" not in spec.dataset:
            pins_for(services.state(), spec)  # raises for a built-in name that is misspelt
        return (), None
    # The newest version may have been committed at another node a moment ago.
    await barrier.wait()
    try:
        pinned = pins_for(services.state(), spec)
        check_caches(services.state(), services.observed(), spec, pinned)
    except InvalidSpec as error:
        return (), error
    return tuple(one.pin for one in pinned), None


def _names_project(request: web.Request, document: dict[str, Any]) -> bool:
    """Earlier clients, which have no User-Agent of their own, send all fields of a JobSpec, chosen or not."""
    if "project" not in document:
        return False
    is_earlier_client = " aiohttp/" in request.headers.get("User-Agent", "")
    return not (is_earlier_client and document.keys() >= _ALWAYS_SENT)
