"""The checks of ``distroml doctor``: pure functions that find a cluster's problems and suggest remedies."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.common.text.sizes import size
from distroml.consensus.accounting.inventory import only_copies_by_node
from distroml.consensus.handlers.leftovers import share_of_limit
from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode, RaftView
from distroml.http.views.cluster import describe_exclusion
from distroml.http.views.gpus import GpuView, gpu_list
from distroml.http.views.pool_problems import problems_of, unmanaged_hosts
from distroml.http.views.storage import only_copy_warning
from distroml.http.views.upgrade import ClusterView, cluster_view
from distroml.model import NodeStatus, levels
from distroml.model.accounts import ALL_PROJECTS
from distroml.model.commands.backups import RecordBackup
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.inventory import SCRIPTS_ONLY
from distroml.model.nodes.pools import is_drained_by_pool, terminating_pool
from distroml.model.reports import ALL_NODES, INSTALLED_OVER, Condition, DiskFact
from distroml.security.renewal import TITLES, expiry, utc

SILENT_S: Final = 10.0
"""The age beyond which a node's report is considered stale."""
LOW_SHARE: Final = 0.1
CLOCK_S: Final = 2.0
"""The smallest clock skew that is reported. Below it, skew cannot be distinguished from a delayed report."""
LEFTOVERS_SHARE: Final = 0.8
BACKUP_AGE_S: Final = 7 * 86_400.0

Severity = Literal["error", "warning", "note"]


class Finding(Struct, frozen=True):
    """A problem found by a diagnostic check, with advice on how to resolve it."""

    severity: Annotated[
        Severity, Meta(description="error: something is failing; warning: something may fail soon")
    ]
    node: Annotated[str | None, Meta(description="affected node; null for the whole cluster")]
    problem: str
    advice: str = ""


class Diagnosis(Struct, frozen=True, kw_only=True):
    """The results of all diagnostic checks, as the responding node sees the cluster."""

    self: str
    leader: str | None
    urls: Annotated[
        dict[str, str], Meta(description="base URL of each node that has not left, by name")
    ]
    heard: Annotated[list[str], Meta(description="the nodes whose reports were checked")]
    checks: Annotated[
        dict[str, list[Finding]],
        Meta(description="findings by check; empty if there is no problem"),
    ]


class _Facts(Struct, frozen=True, kw_only=True):
    name: str
    now: float
    caught_up: bool
    state: ClusterState
    raft: RaftView
    upgrade: ClusterView
    heard: dict[str, ObservedNode]
    conditions: dict[str, Condition]


def diagnosis(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    differing: Mapping[str, int],
    *,
    name: str,
    now: float,
    caught_up: bool = True,
) -> Diagnosis:
    """Run all diagnostic checks on the cluster.

    Recent reports determine which nodes are up, because the replicated statuses are stale when there is no leader.

    Args:
        differing: the nodes whose state differs from this node's, with the log index of the last mismatch.
        name: the name of this node.
    """
    reporting = {
        node: observation
        for node, observation in sorted(observed.items())
        if observation.connected and observation.age_s <= SILENT_S
    }
    facts = _Facts(
        name=name,
        now=now,
        caught_up=caught_up,
        state=state,
        raft=raft,
        upgrade=cluster_view(state, observed, raft, differing),
        heard=reporting,
        conditions={
            node: c
            for node, observation in reporting.items()
            if (c := observation.report.condition)
        },
    )
    return Diagnosis(
        self=name,
        leader=raft.leader,
        urls={
            n: node.http for n, node in state.nodes.items() if node.status is not NodeStatus.LEFT
        },
        heard=list(reporting),
        checks={check: list(run(facts)) for check, run in _CHECKS.items()},
    )


def _voters(facts: _Facts) -> Iterator[Finding]:
    voters = facts.raft.voters
    unusable = list(_unusable_voters(facts))
    counting, majority = len(voters) - len(unusable), len(voters) // 2 + 1
    if facts.raft.leader is None:
        yield Finding(
            "error",
            None,
            f"{facts.name} knows no leader; {counting} of {len(voters)} voters count, and {majority} must",
            "Fix the voters and their links. Do not delete any data directory. If most are permanently lost, see docs/cluster/backup.md."
            if counting < majority
            else "An election takes seconds. If this persists, fix what the link and disk checks report.",
        )
    yield from unusable
    if not facts.caught_up:
        yield Finding(
            "warning",
            facts.name,
            "it has not caught up since its start, so its view of nodes, upgrade and backups is stale",
            "Check again once it is ready.",
        )
    if len(voters) % 2 == 0:
        yield Finding(
            "warning",
            None,
            f"{len(voters)} voters survive no more failures than {len(voters) - 1}",
            "Add one with 'distroml voter add NODE', or remove one.",
        )
    for mismatch in facts.upgrade.differing:
        yield Finding(
            "error",
            mismatch.node,
            f"its state differs from that of {facts.name} at entry {mismatch.index}",
            "Follow 'A node that has diverged' in docs/cluster/backup.md.",
        )


def _unusable_voters(facts: _Facts) -> Iterator[Finding]:
    for name in facts.raft.voters:
        condition = facts.conditions.get(name, Condition())
        if name not in facts.heard:
            yield Finding(
                "error",
                name,
                f"this voter is down, or cut off from {facts.name}",
                f"Start it, and stop no other voter until then. If it is permanently lost: 'distroml voter remove {name}'.",
            )
        elif condition.awaits:
            advice = "Stop no voter until it does, and fix its disk if that is the cause."
            yield Finding("error", name, f"its vote does not count: {condition.awaits}", advice)


def _nodes(facts: _Facts) -> Iterator[Finding]:
    for name, node in sorted(facts.state.nodes.items()):
        if terminating_pool(facts.state.pools, name):
            continue  # nothing is left to repair, and it cannot be undrained
        undo = f"'distroml drain {name} --undo'"
        if name not in facts.heard:
            if name not in facts.raft.voters and node.status is not NodeStatus.LEFT:
                problem = f"this learner is down, or cut off from {facts.name}"
                advice = f"Start it. If it is permanently gone: 'distroml node remove {name}'."
                yield Finding("warning", name, problem, advice)
        elif node.drained and not is_drained_by_pool(facts.state.pools, name):
            yield Finding("note", name, "it is drained", f"To schedule ranks on it again: {undo}.")
        for exclusion in node.failures.exclusions:
            yield Finding(
                "warning",
                name,
                f"it is excluded {describe_exclusion(exclusion)}",
                f"Other jobs still use it. Check the host, and if it is at fault: 'distroml drain {name}'.",
            )
        if projects := node.failures.aside_for:
            whose = "all jobs" if ALL_PROJECTS in projects else f"the jobs of {', '.join(projects)}"
            yield Finding(
                "warning",
                name,
                f"it is excluded for {whose}, since different jobs failed there and not elsewhere",
                f"'distroml nodes' names them. Fix the host, then {undo}.",
            )
        if projects := node.failures.faulty_for:
            yield Finding(
                "warning",
                name,
                f"it is excluded for the jobs of {', '.join(projects)}, since it has given them wrong results",
                f"'distroml node show {name}' has the incidents. Fix the host, then {undo}.",
            )
    for name, observation in facts.heard.items():
        if unfit := observation.report.unfit:
            yield Finding(
                "error", name, f"it cannot start workers: {unfit}", "See its log for details."
            )
        elif (reason := observation.report.unfit_for_adapters) not in ("", SCRIPTS_ONLY):
            remedy = "Install a supported torch, or start it with --scripts-only."
            yield Finding("warning", name, f"adapters need their own torch there: {reason}", remedy)
        if warning := observation.report.torch_warning:
            yield Finding("warning", name, warning, "Restart it once torch is replaced.")


def _gpus(facts: _Facts) -> Iterator[Finding]:
    # Skip healthy GPUs: there may be thousands, and the dashboard polls every few seconds.
    listed = gpu_list(facts.state, facts.heard, healthy=False)
    gpus = [gpu for gpu in listed.gpus if gpu.node in facts.heard]
    missing = {(gpu.node, gpu.uuid) for gpu in gpus if gpu.missing}
    present = [
        (name, gpu.uuid)
        for name, node in sorted(facts.state.nodes.items())
        if name in facts.heard
        for gpu in node.gpus or ()
        if (name, gpu.uuid) not in missing
    ]
    counts = Counter(name for name, _ in present)
    for node in listed.nodes:
        name, slots = node.name, facts.state.nodes[node.name].slots
        if node.problem:
            # Many images have nvidia-smi on hosts that never had a GPU.
            has_gpus = counts[name] or facts.heard[name].report.inventory.gpus
            advice = "Run nvidia-smi there as the node's user; see docs/cluster/operate.md."
            is_upgrading = facts.state.level < Feature.GPU_ASSIGNMENT
            severity: Severity = "warning" if has_gpus and not is_upgrading else "note"
            yield Finding(severity, name, node.problem, "" if is_upgrading else advice)
        if node.misfit:
            problem, _, advice = node.misfit.partition(". ")
            yield Finding("warning", name, problem, advice)
        if slots < counts[name]:
            problem = (
                f"only {slots} of its {counts[name]} GPUs can be used at once, one for each slot"
            )
            yield Finding("warning", name, problem, f"Restart it with --slots {counts[name]}.")
    yield from filter(None, map(_gpu_finding, gpus))
    first_nodes: dict[str, str] = {}
    shared = {
        (first, name): None
        for name, uuid in present
        if (first := first_nodes.setdefault(uuid, name)) != name
    }
    for first, name in shared:
        advice = "Give each node of a host its own GPUs with CUDA_VISIBLE_DEVICES."
        yield Finding("warning", name, f"it offers GPUs that {first} offers too", advice)


def _gpu_finding(gpu: GpuView) -> Finding | None:
    label = f"GPU {gpu.index} ({gpu.uuid})"
    undrain = f"'distroml undrain {gpu.node} --gpu {gpu.uuid}'"
    if gpu.drained:
        return Finding(
            "note", gpu.node, f"{label} is drained: {gpu.reason}", f"To use it again: {undrain}."
        )
    if gpu.state is GpuState.QUARANTINED:
        advice = f"Reset or replace it, then {undrain}."
        return Finding("warning", gpu.node, f"{label} is quarantined: {gpu.reason}", advice)
    if gpu.state is GpuState.SUSPECT:
        return Finding("note", gpu.node, f"{label} is suspect: {gpu.reason}")
    faults = (
        "the driver has lost it" if gpu.missing else "",
        "it had uncorrectable ECC errors" if gpu.ecc_errors else "",
        f"the driver asks for '{gpu.recovery_action}'" if gpu.recovery_action else "",
    )
    if fault := next(filter(None, faults), ""):
        advice = f"'distroml drain {gpu.node} --gpu {gpu.uuid}', then reset or replace it."
        return Finding("warning", gpu.node, f"{label} is not out of use, although {fault}", advice)
    return None


def _pools(facts: _Facts) -> Iterator[Finding]:
    state = facts.state
    labels = {
        name: observation.report.inventory.labels for name, observation in facts.heard.items()
    }
    problems = [
        problem for pool in state.pools.values() for problem in problems_of(state, pool, facts.now)
    ]
    for problem in (*problems, *unmanaged_hosts(state, labels)):
        yield Finding(problem.severity, problem.host, problem.problem, problem.advice)


def _links(facts: _Facts) -> Iterator[Finding]:
    for name, observation in facts.heard.items():
        condition = facts.conditions.get(name, Condition())
        if unlinked := [peer for peer in condition.unlinked if peer in facts.heard]:
            yield Finding(
                "error",
                name,
                f"it has no link with {', '.join(unlinked)}",
                "Let them reach each other's peer port. If one refuses the other, their logs say why.",
            )
        if far := condition.too_far:
            yield Finding("warning", name, far.problem, far.advice)
        if apart := observation.report.reach.apart:
            others = "any other node" if ALL_NODES in apart else ", ".join(apart)
            yield Finding(
                "warning",
                name,
                f"its ranks cannot connect with those of {others}, so no job is placed on both",
                "Open the firewall between them; see 'Addresses' in docs/cluster/deploy.md.",
            )


def _disks(facts: _Facts) -> Iterator[Finding]:
    space_advice = (
        "Cancel or remove jobs, or delete other files there; see docs/cluster/operate.md."
    )
    for name, condition in facts.conditions.items():
        # The store usually shares a disk with the data directory. Report that disk only once.
        reported = set()
        for disk in condition.disks:
            identity = (disk.size_bytes, disk.inodes, bool(disk.trouble))
            if identity in reported:
                continue
            reported.add(identity)
            if disk.trouble:
                advice = (
                    space_advice
                    if _shortage(disk)
                    else "Mount or repair it; the node needs no restart."
                )
                yield Finding("error", name, f"it gets no ranks: {disk.trouble}", advice)
            elif shortage := _shortage(disk):
                yield Finding("warning", name, f"its {disk.use} disk has {shortage}", space_advice)
        broken = facts.heard[name].report.broken
        if broken not in ("", INSTALLED_OVER) and not any(disk.trouble for disk in condition.disks):
            yield Finding(
                "error", name, f"it gets no ranks: {broken}", "Check its disk and its log."
            )
        if condition.snapshot_error:
            problem = f"its log grows, since snapshots fail: {condition.snapshot_error}"
            yield Finding("error", name, problem, "'distroml purge' makes the state smaller.")


def _shortage(disk: DiskFact) -> str:
    if disk.free_bytes < LOW_SHARE * disk.size_bytes:
        return f"{size(disk.free_bytes)} of {size(disk.size_bytes)} free"
    if disk.free_inodes < LOW_SHARE * disk.inodes:
        return f"{disk.free_inodes:,} of {disk.inodes:,} inodes free"
    return ""


def _certificates(facts: _Facts) -> Iterator[Finding]:
    renew = "Replace its files; see 'Renewing certificates and keys' in docs/cluster/security.md."
    credentials = [
        (name, credential) for name, c in facts.conditions.items() for credential in c.credentials
    ]
    acceptors: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for name, credential in credentials:
        acceptors.setdefault((credential.use, credential.accepted), []).append(name)
    for name, credential in credentials:
        if credential.expires_at is not None and (ends := expiry(credential, facts.now)):
            yield Finding(
                "warning" if credential.expires_at > facts.now else "error", name, ends, renew
            )
        # A rejected CA is reported together with its certificate.
        if credential.refused and credential.use != "links_ca":
            problem = f"it keeps {TITLES[credential.use]} that it had, since {credential.refused}"
            yield Finding("warning", name, problem, "Fix that before the node is restarted.")
        refusing = [
            other
            for (use, accepted), names in acceptors.items()
            if use == credential.use and credential.shown and credential.shown not in accepted
            for other in names
        ]
        if refusing:
            yield Finding(
                "error",
                name,
                f"{TITLES[credential.use]} that it uses is unknown to {', '.join(sorted(refusing))}, so new connections fail",
                "Put both the old and the new one into that file on all nodes, and restart none until then.",
            )


def _clocks(facts: _Facts) -> Iterator[Finding]:
    times = {
        name: observation.report.at + observation.age_s + facts.conditions[name].clock_set_s
        for name, observation in facts.heard.items()
        if name in facts.conditions
    }
    median = statistics.median_low(times.values()) if times else 0.0
    for name, time in times.items():
        if abs(ahead_s := time - median) > CLOCK_S:
            other = next(other for other in times if times[other] == median)
            yield Finding(
                "warning",
                name,
                f"its clock is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} that of {other}",
                "Run NTP on all hosts: certificates, tokens and timeouts depend on their clocks.",
            )


def _versions(facts: _Facts) -> Iterator[Finding]:
    upgrade = facts.upgrade
    versions = sorted(
        {observation.report.version or "unknown" for observation in facts.heard.values()}
    )
    if upgrade.level < upgrade.newest_level and facts.caught_up:
        blockers = ", ".join(node.name for node in upgrade.nodes if node.holds_back)
        yield Finding(
            "warning",
            None,
            f"the upgrade from level {upgrade.level} to {upgrade.newest_level} is not finished",
            f"Upgrade or start {blockers}, then run 'distroml upgrade finish'."
            if blockers
            else "Run 'distroml upgrade finish'.",
        )
    elif len(versions) > 1:
        problem = f"the nodes run different versions: {', '.join(versions)}"
        yield Finding("warning", None, problem, "'distroml upgrade' shows each node's version.")
    for name, condition in facts.conditions.items():
        if condition.replaced_files:
            advice = "Restart it now. Next time, stop it first, or install into a new environment."
            yield Finding("warning", name, condition.replaced_files, advice)
    if older := [name for name in facts.heard if name not in facts.conditions]:
        problem = f"disks, certificates and clocks of {', '.join(older)} were not checked"
        yield Finding("warning", None, problem, "Their version does not report them: upgrade it.")


def _loose_files(facts: _Facts) -> Iterator[Finding]:
    for name, only_copies in sorted(only_copies_by_node(facts.state).items()):
        listed = name if name in facts.state.nodes else None
        yield Finding("warning", listed, *only_copy_warning(facts.state, only_copies))
    for name, condition in facts.conditions.items():
        if condition.search and condition.search.problem:
            problem = f"it may have loose files that are not listed: {condition.search.problem}"
            yield Finding("warning", name, problem, "Keep its disk until that is fixed.")


def _copies(facts: _Facts) -> Iterator[Finding]:
    yield from _loose_files(facts)
    if (share := share_of_limit(facts.state)) >= LEFTOVERS_SHARE:
        yield Finding(
            "warning",
            None,
            f"the records of removed and evicted jobs with files take {share:.0%} of their limit; beyond it the smallest "
            "are dropped, and their files are no longer repaired or backed up",
            "Fetch what you need of 'distroml checkpoint leftovers', and run 'distroml checkpoint free'.",
        )
    leader_condition = facts.conditions.get(facts.raft.leader or "")
    if leader_condition is None:
        yield Finding("note", None, "not checked: only a leader of this version counts them")
        return
    if leader_condition.files_lost:
        yield Finding(
            "error",
            None,
            f"files of checkpoints, code or scripts that are on no running node: {leader_condition.files_lost}",
            "Start the nodes that are down, with their disks, and wipe none.",
        )
    if leader_condition.copies_missing:
        yield Finding(
            "warning",
            None,
            f"missing copies of checkpoints, code or script files: {leader_condition.copies_missing}",
            "They are made within minutes if enough nodes have disk space. Do not remove a node until then.",
        )


def _backup(facts: _Facts) -> Iterator[Finding]:
    last, advice = facts.state.last_backup, "Run 'distroml backup FILE', preferably daily."
    if facts.caught_up and (restore := facts.state.unconfirmed_restore):
        remedy = "Unless this is a drill, run 'distroml restore confirm'."
        if restore.unread_stores:
            remedy = "It could not search all stores for later saves. Read 'distroml restore' before you confirm."
        yield Finding(
            "warning",
            None,
            f"the restore from the backup of {utc(restore.backup_at)} is not confirmed: pools, deletions in shared "
            "stores, webhooks, trackers and the archive wait",
            remedy,
        )
    if not facts.caught_up:
        yield Finding("note", None, "not checked")
    elif not levels.knows(facts.state.level, RecordBackup):
        yield Finding("note", None, "not checked: the cluster's level does not record backups")
    elif last is None:
        yield Finding("warning", None, "no backup was ever made", advice)
    elif (age_s := facts.now - last.at) > BACKUP_AGE_S:
        yield Finding("warning", None, f"the last one is {age_s / 86_400:.0f} days old", advice)
    else:
        files = "with" if last.with_files else "without"
        yield Finding(
            "note", None, f"the last one is from {utc(last.at)}, {files} the nodes' files"
        )


_CHECKS: Final[dict[str, Callable[[_Facts], Iterator[Finding]]]] = {
    "voters": _voters,
    "nodes": _nodes,
    "gpus": _gpus,
    "pools": _pools,
    "links": _links,
    "disks": _disks,
    "certificates": _certificates,
    "clocks": _clocks,
    "versions": _versions,
    "copies": _copies,
    "backup": _backup,
}
