"""The job admission checks that need the caller, this node's observations, or I/O.

``distroml.spec`` first validates the specification on its own. The state machine makes the final decision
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
    """The result of admitting a job: the command to propose, and any deferred error or warning."""

    command: SubmitJob
    unresolved: InvalidSpec | None
    """The error for a referenced job or dataset that could not be resolved.

    Raise it only if the state machine rejects the job too, because a retry must get its original outcome.
    """
    may_spread: bool
    """Whether the job's implied ``one_node`` was dropped because the cluster cannot satisfy it."""


class _ReadBarrier:
    """A read barrier that runs at most once per request.

    After ``wait``, this node has applied every write that was acknowledged before the request arrived.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._is_passed = False

    async def wait(self) -> None:
        if not self._is_passed:
            await self._call.services.read_barrier(self._call.settings.write_timeout_s)
            self._is_passed = True


async def admit(call: Call, body: bytes, document: Any) -> Admission:
    """Validate a specification, choose its project, check permissions, resolve references and pin datasets.

    Args:
        document: the ``plain_document`` of ``body``, which distinguishes explicit values from defaults.
    """
    barrier = _ReadBarrier(call)
    spec = parsed = parse_spec(body, document)
    if call.services.state().level < Feature.ONE_NODE:
        spec = without_implied_one_node(parsed, document)
    # A retry must have the same digest, even if the nodes have changed meanwhile.
    requested = spec
    if spec.resources.one_node and _exceeds_every_node(call, spec):
        await barrier.wait()  # a larger node may have joined a moment ago
        if _exceeds_every_node(call, spec):
            spec = without_implied_one_node(parsed, document)
    is_chosen = spec.project != DEFAULT_PROJECT or _names_project(call.request, document)
    chosen = spec.project if is_chosen else None
    if chosen is not None and call.services.state().project(chosen) is None:
        # The project may have just been created through another node.
        await barrier.wait()
    with_project = replace(spec, project=project_of(call, Role.SUBMIT, chosen))
    if spec.after or spec.continues:
        # That job may have been submitted at another node a moment ago.
        await barrier.wait()
    state = call.services.state()
    check_store(call.caller, state, with_project)
    resolved, origin_error = with_origin(state, with_project)
    if (
        resolved.init_from
        and not origin_error
        and (origin := state.known_job(resolved.init_from.job or ""))
    ):
        check_same_base(resolved, origin.spec)
    resolved, unresolved = with_predecessors(state, resolved)
    key, digits = limits.idempotency_key(call.request), secrets.token_hex(16)
    command = SubmitJob(
        key=key,
        request_sha256="" if key is None else request_digest("POST /api/jobs", bytes_of(requested)),
        job_id=f"job-{digits[:16]}",
        run_id=f"run-{digits[16:]}",
        spec=resolved,
        traceparent=call.request.get(REQUEST_SPAN, ""),
    )
    supported = not levels.refusal(state.level, command)
    if spec.framework != "pytorch" and supported:
        _check_framework(call, spec)
    if spec.webhook is not None and supported:
        await check_receiver(call, spec.webhook)
    if spec.tracking is not None and supported:
        # The trackers may have just been allowed through another node.
        await barrier.wait()
        for tracker, target in targets_of(spec.tracking).items():
            check_target(call.services.state(), with_project.project, tracker, target)
    # Replicate the code even if the job is not supported yet: an upgrade may finish before it is proposed.
    if spec.code is not None and state.level >= levels.of_field(JobSpec, "code"):
        sender = sender_of(call.caller, state)
        uploads, replicas = call.services.uploads, spec.checkpointing.replicas
        command = replace(command, code_bytes=await uploads.secure(spec.code, replicas, sender))
    pins, unpinned = await _pins(call, resolved, barrier)
    no_origin = InvalidSpec(origin_error, field="init_from.job") if origin_error else None
    return Admission(
        command=replace(command, datasets=pins),
        unresolved=unresolved or unpinned or no_origin,
        may_spread=spec is not parsed and spec.resources.workers > 1,
    )


def bytes_of(spec: JobSpec) -> bytes:
    """Serialize a specification canonically, so that a retry has the same hash on a node of any version."""
    return msgspec.json.encode(levels.oldest_encoding(spec), order="deterministic")


def _exceeds_every_node(call: Call, spec: JobSpec) -> bool:
    inventories = {name: node.report.inventory for name, node in call.services.observed().items()}
    return exceeds_every_node(spec, call.services.state(), inventories)


def _check_framework(call: Call, spec: JobSpec) -> None:
    observed = call.services.observed()
    # Include unreachable nodes, since one of them may have the framework.
    nodes = {
        name: observed[name].report.inventory if name in observed else Inventory()
        for name, node in call.services.state().nodes.items()
        if node.slots
    }
    if reason := missing_framework(spec, nodes):
        raise InvalidSpec(reason, field="framework")


async def _pins(
    call: Call, spec: JobSpec, barrier: _ReadBarrier
) -> tuple[tuple[Pin, ...], InvalidSpec | None]:
    """Resolve the spec's ``dataset`` to pinned versions, and return them with any error.

    The error is reported only once the state machine rejects the job for its missing pins, because a retry must get its
    original outcome.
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
    return tuple(dataset.pin for dataset in pinned), None


def _names_project(request: web.Request, document: dict[str, Any]) -> bool:
    """Return whether the user chose the project explicitly.

    Older clients, recognized by aiohttp's default User-Agent, send every field of a JobSpec, including defaults.
    """
    if "project" not in document:
        return False
    is_earlier_client = " aiohttp/" in request.headers.get("User-Agent", "")
    return not (is_earlier_client and document.keys() >= _ALWAYS_SENT)
