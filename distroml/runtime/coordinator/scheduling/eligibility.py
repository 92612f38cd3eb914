"""Rules for the nodes on which a job may not get new ranks or spares, with the reasons. Pure.

Ranks that already run on such nodes may stay.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Set

from msgspec.structs import replace

from distroml.common.missing_packages import lack_of
from distroml.consensus.state import ClusterState
from distroml.model import GONE, WAITING, Job, JobStatus
from distroml.model.nodes.inventory import EXTRAS, PODMAN, TORCH, TORCH_FOR_ADAPTERS, Inventory
from distroml.model.nodes.locations import location_of
from distroml.runtime.coordinator.gpu_allocation.pools import need_of
from distroml.runtime.coordinator.gpu_allocation.reasons import why_none_suits
from distroml.runtime.coordinator.monitoring.gpu_errors import faulty_hosts
from distroml.runtime.coordinator.scheduling.needs import (
    Barred,
    Needs,
    framework_packages,
    needs_of,
)
from distroml.runtime.coordinator.scheduling.node_survey import NodeView, Survey
from distroml.runtime.coordinator.scheduling.occupancy import can_rejoin, is_alive
from distroml.runtime.coordinator.scheduling.pending_reason import MAX_NAMED, named
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.reasons import TO_RELAX
from distroml.runtime.coordinator.scheduling.topology.wishes import most_ranks, topology_request_of
from distroml.spec import JobSpec
from distroml.spec.names import DEFAULT_PROJECT
from distroml.spec.node_labels import NAME_LABEL, Term, selector_text, terms_of

_SET_ASIDE = "set aside: {} ('distroml nodes' shows why)"
_NO_TORCH = "no usable torch on {} ('distroml nodes' shows why; a job may also bring its own)"


def barred_for(job: Job, survey: Survey, *, patient: bool = True) -> Barred:
    """Return the nodes that a job may not use: unsuitable, set aside, or ruled out after failures.

    Args:
        patient: False to allow the ruled-out nodes again, once the wait for others has timed out.
    """
    needs = needs_of(job)
    # Its survivors may have the only state on a node that was set aside meanwhile.
    failed = job.generation if job.status is JobStatus.RECOVERING else None
    own = frozenset(member.node for member in failed.members) if failed else frozenset()
    key = (needs, own)
    if key not in survey.barred:
        survey.barred[key] = _barred(needs, own, survey.views)
    barred = survey.barred[key]
    if survey.marked:
        barred = _with_failing(job, survey, _with_faulty(job, survey, barred), own)
    if job.incidents:
        barred = _with_faulty_gpus(job, survey, barred)
    if not job.ruled_out or not patient:
        return barred
    nodes = barred.nodes | frozenset(job.ruled_out)
    if not fits_without(job, survey, nodes):
        return barred
    why = f"it kept failing on {named(job.ruled_out)}, so it waits for other nodes"
    return Barred(nodes, "; ".join(filter(None, (why, barred.why))))


def _with_faulty(job: Job, survey: Survey, barred: Barred) -> Barred:
    """Add faulty hosts to ``barred``, unless the job could then never start or would stall in recovery.

    Survivors on such a host may hold the only state, so they leave later through a planned change.
    """
    faulty = survey.faulty_for(job)
    has_failed = job.status is JobStatus.RECOVERING and not (
        job.training_generation and job.training_generation.vacated
    )
    if not faulty or (has_failed and not job.is_rolled_back(job.generation_number)):
        return barred
    nodes = barred.nodes | frozenset(faulty)
    if job.status in WAITING and not fits_without(job, survey, nodes, at_once=has_failed):
        return barred
    why = _SET_ASIDE.format(named(faulty))
    return Barred(nodes, "; ".join(filter(None, (why, barred.why))))


def _with_faulty_gpus(job: Job, survey: Survey, barred: Barred) -> Barred:
    """Add the hosts whose faulty GPU a script would use again to ``barred``, unless it would no longer fit.

    Without a spare it tries the host again, since a new process often gets past a memory error.
    """
    faulty = faulty_hosts(job, survey.basis.nodes)
    nodes = barred.nodes.union(faulty)
    if not faulty or not fits_without(job, survey, nodes):
        return barred
    return Barred(nodes, "; ".join(filter(None, (*faulty.values(), barred.why))))


def _with_failing(job: Job, survey: Survey, barred: Barred, own: Set[str]) -> Barred:
    """Add the hosts on which the user's jobs kept failing to ``barred``, unless the job would no longer fit.

    The nodes in ``own``, on which a recovering job last ran, are exempt.
    """
    failing = [
        name
        for name, failures in survey.marked.items()
        if failures.excludes_user(job.project, job.submitted_by)
        and name not in own
        and name not in barred.nodes
    ]
    nodes = barred.nodes.union(failing)
    if not failing or not fits_without(job, survey, nodes):
        return barred
    return Barred(nodes, "; ".join(filter(None, (_SET_ASIDE.format(named(failing)), barred.why))))


def fits_without(job: Job, survey: Survey, nodes: Set[str], *, at_once: bool = False) -> bool:
    """Return whether a job fits without ``nodes``: in all slots or, with ``at_once``, in free ones."""
    need = need_of(job)
    hosts = [host.with_gpus(need) for host in survey.hosts if not host.closed]
    if at_once:
        hosts = [replace(host, slots=_soon_free(job, survey, host)) for host in hosts]
    if job.spec.topology.required and not job.spec.resources.one_node:
        empty = (replace(host, free=host.slots) for host in hosts if host.node not in nodes)
        return most_ranks(topology_request_of(job.spec), empty) >= job.spec.resources.fewest
    slots = {host.node: host.slots for host in hosts} | ({} if at_once else survey.returning)
    others = [count for name, count in slots.items() if name not in nodes]
    resources = job.spec.resources
    return (max(others, default=0) if resources.one_node else sum(others)) >= resources.fewest


def _soon_free(job: Job, survey: Survey, host: Host) -> int:
    """Count a host's free slots, including those of the job's own exiting processes."""
    report = survey.views[host.node].report
    own = (fact for fact in (report.workers if report else ()) if fact.run_id == job.run_id)
    ending = sum(is_alive(fact) and not can_rejoin(fact, host.node, job) for fact in own)
    return max(0, min(host.slots, host.free + ending))


def suits(needs: Needs, name: str, has: Inventory) -> bool:
    """Return whether a node's labels and inventory meet ``needs``, regardless of its status."""
    return not _unmet_term(needs.selector, name, has) and not any(_missing(needs, has))


def why_unsuited(needs: Needs, name: str, has: Inventory) -> str:
    """Return the first reason why a node does not meet ``needs``, with ``{}`` for its name; else empty."""
    if term := _unmet_term(needs.selector, name, has):
        return f"node_selector '{term.text}' does not match {{}}"
    return next(_missing(needs, has), "")


def missing_framework(spec: JobSpec, nodes: Mapping[str, Inventory]) -> str:
    """Return an error message if a job's framework is missing on every matching node; else empty."""
    selector, wanted = selector_text(spec.node_selector), framework_packages(spec)
    lacking = {
        name: [package for package in wanted if inventory.packages.get(package) is False]
        for name, inventory in nodes.items()
        if not _unmet_term(selector, name, inventory)
    }
    if not lacking or not all(lacking.values()):
        return ""
    missing = [package for package in wanted if any(package in some for some in lacking.values())]
    return lack_of(spec.framework, missing, named(sorted(lacking)))


def exceeds_every_node(
    spec: JobSpec, state: ClusterState, inventories: Mapping[str, Inventory]
) -> bool:
    """Return whether some nodes could run a job's workers, but none could hold all of them.

    Nodes that are busy, drained or away count, and so do the hosts that a pool may add.
    """
    selector, sizes = selector_text(spec.node_selector), []
    for name, node in state.nodes.items():
        if name not in inventories or not _unmet_term(selector, name, inventories[name]):
            counts_gpus = spec.is_given_gpus and node.gpus is not None
            sizes.append(min(node.slots, len(node.gpus or ())) if counts_gpus else node.slots)
    for pool in state.pools.values():
        if pool.limits[1] and not _unmet_term(selector, pool.name, Inventory(labels=pool.labels)):
            host = pool.settings
            sizes.append(min(host.slots, host.gpus) if spec.is_given_gpus else host.slots)
    return 0 < max(sizes, default=0) < spec.resources.fewest


def closed_to(barred: Set[str], hosts: Mapping[str, Host]) -> dict[str, Host]:
    """Return the hosts with the ``barred`` ones closed to new ranks; existing ranks may stay."""
    return {
        name: replace(host, closed=True) if name in barred else host for name, host in hosts.items()
    }


def _barred(needs: Needs, own: Set[str], views: Mapping[str, NodeView]) -> Barred:
    views = {name: view for name, view in views.items() if view.node.slots}
    if needs.gpu_if_any and any(_inventory(view).gpus for view in views.values()):
        needs = needs._replace(gpu=True)
    wants_torch = needs.torch_if_any and any(_has_torch(needs, view) for view in views.values())
    by_cause: defaultdict[str, list[str]] = defaultdict(list)
    for name, view in views.items():
        causes = _mismatch(needs.selector, view) or list(_missing(needs, _inventory(view)))
        if not causes and wants_torch and name not in own and TORCH in view.inventory.packages:
            causes = [_NO_TORCH]
        if not causes and needs.gpus and (why := why_none_suits(needs.gpus, view.node.gpus)):
            causes = [why]
        if not causes and needs.gpus and name not in own and _is_listing_gpus(view):
            causes = ["the GPUs of {} are being listed"]
        if not causes and name not in own and view.node.failures.is_aside_for(needs.project):
            causes = [_SET_ASIDE]
        for cause in causes:
            by_cause[cause].append(name)
    nodes = frozenset(name for names in by_cause.values() for name in names)
    if not nodes:
        return Barred()
    description = [cause.format(named(names)) for cause, names in by_cause.items()]
    if len(description) > MAX_NAMED:
        description[MAX_NAMED:] = [f"and {len(description) - MAX_NAMED} more such reasons"]
    if down := [name for name, view in views.items() if name not in nodes and view.status in GONE]:
        description.append(f"down: {named(down)}")
    return Barred(nodes, "; ".join(description))


def _has_torch(needs: Needs, view: NodeView) -> bool:
    """Return whether a node that suits the job has loaded its torch, or is still loading it."""
    report = view.report
    may_have = report is not None and not (report.unfit or report.unfit_for_adapters)
    return may_have and view.status not in GONE and suits(needs, view.node.name, _inventory(view))


def _inventory(view: NodeView) -> Inventory:
    """Return a node's inventory, preferring the GPU count in the log to the one from driver files."""
    known = view.node.gpus
    return view.inventory if known is None else replace(view.inventory, gpus=len(known))


def _is_listing_gpus(view: NodeView) -> bool:
    """Return whether a node is still discovering its GPUs, so that a job there would get none."""
    is_cold = view.report is not None and not view.report.ready
    return is_cold and view.node.gpus is None and bool(view.inventory.gpus)


def _mismatch(selector: str, view: NodeView) -> list[str]:
    """Describe the first selector term that a node fails, if any, with ``{}`` for node names."""
    term = _unmet_term(selector, view.node.name, view.inventory)
    if term is None:
        return []
    if term.name == NAME_LABEL:
        return [f"node_selector '{term.text}' does not match {{}}"]
    labels = view.inventory.labels
    actual = f"{term.name}={labels[term.name]}" if term.name in labels else f"no label {term.name}"
    actual = actual if view.report or view.returned else "labels not reported"
    return [f"node_selector '{term.text}' does not match {{}} ({actual})"]


def _unmet_term(selector: str, name: str, has: Inventory) -> Term | None:
    if not selector:
        return None
    labels = has.labels | {NAME_LABEL: name}
    return next((term for term in terms_of(selector) if not term.holds(labels)), None)


def _missing(needs: Needs, has: Inventory) -> Iterator[str]:
    """Yield a message for each requirement that a node does not meet, with ``{}`` for node names."""
    if has.projects is not None and needs.project not in has.projects:
        yield f"no user for project '{needs.project}' on {{}} (add one to --project-users)"
    if needs.has_image and has.projects is not None:
        yield "image is refused on {} because of --project-users (use environment instead)"
    elif needs.has_image and has.packages.get(PODMAN) is False:
        yield "no Podman for the job's image on {} (install podman)"
    for name in needs.secrets:
        if has.lacks_secret(needs.project, name):
            folder = "" if needs.project == DEFAULT_PROJECT else f"projects/{needs.project} of "
            yield f"no secret {name} for project '{needs.project}' on {{}} (put it into {folder}--secrets-dir)"
    if TORCH_FOR_ADAPTERS in needs.packages and TORCH_FOR_ADAPTERS in has.packages:
        yield _NO_TORCH
    for name in sorted(needs.packages - {TORCH_FOR_ADAPTERS}):
        if has.packages.get(name) is False:
            wanted = f"'.[{EXTRAS[name]}]' in DistroML's repository" if name in EXTRAS else name
            yield f"no package {name} on {{}} (pip install {wanted})"
    if needs.gpu and has.gpus == 0:
        yield "no GPU on {}"
    for tier in needs.tiers:
        if not getattr(location_of(has.labels), tier):
            yield f"no label {tier} on {{}} (add it to --labels, or {TO_RELAX})"
