"""Evaluation of the self-test's job outcomes into findings."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from distroml.common.text.quantities import counted
from distroml.common.text.sizes import size
from distroml.sdk.selftest.findings import Finding, Status
from distroml.sdk.selftest.hardware import NodeCapacity, aliases, device_kind
from distroml.sdk.selftest.records import (
    Generation,
    Holdings,
    Kill,
    Outcome,
    Probe,
    Speed,
    Start,
    Sum,
    SumChoice,
    Weights,
)

if TYPE_CHECKING:
    from distroml.client import types

MIB: Final = 1024**2
LEAST_SHARED_BYTES: Final = 512 * MIB
"""The free space in /dev/shm below which a warning is reported.

Docker's default is 64 MiB, and NCCL's guide suggests 1 GiB.
"""
MAX_RELATIVE_ERROR: Final = 1e-2
"""The tolerance for kernel results. It is far above rounding error, even that of TF32, which cuDNN uses for
convolutions.
"""
GROWTH_PER_KILL: Final = {
    "host_bytes": ("host memory", 4 * MIB),
    "tensor_bytes": ("tensors on the GPU", MIB // 16),
    "gpu_bytes": ("GPU memory", 4 * MIB),
    "files": ("open files", 0.9),
    "threads": ("threads", 0.9),
}
"""The allowed average growth of each resource in a survivor per recovery. A leaked communicator exceeds each limit."""
LEAST_SAMPLES: Final = 4


class Device(Struct, frozen=True):
    """A probed device, which is a GPU or the CPU of a node without GPUs, and its probe results."""

    label: str
    place: NodeCapacity
    probe: Probe
    job_id: str


def passed(text: str) -> Finding:
    return Finding(Status.PASSED, text)


def skipped(text: str, error: str = "") -> Finding:
    return Finding(Status.SKIPPED, text, error)


def failed(text: str, error: str = "", *jobs: str) -> Finding:
    return Finding(Status.FAILED, text, error, jobs)


def unfinished(what: str, *outcomes: Outcome) -> Finding | None:
    """Return a failure for the first job that did not complete, or None if all did."""
    for outcome in outcomes:
        if outcome.problem:
            return failed(f"{what}: the job did not complete", outcome.problem, outcome.job_id)
    return None


def inventory(nodes: Sequence[types.NodeView], gpus: types.GpuList) -> Iterator[Finding]:
    """Yield findings for the nodes and GPUs that the cluster already reports as unhealthy or drained."""
    alias = aliases(nodes)
    for node in nodes:
        name = alias[node["name"]]
        if node["status"] == "LOST":
            yield failed(f"{name} is lost", node["reason"])
        elif unfit := node.get("unfit"):
            yield failed(f"{name} cannot run workers", unfit)
        elif node["status"] == "DRAINING":
            yield skipped(f"{name} is drained")
    for driver in gpus["nodes"]:
        if problem := driver["misfit"] or driver["problem"]:
            yield failed(f"{alias[driver['name']]} cannot use its GPUs", problem)
    for gpu in gpus["gpus"]:
        name = f"GPU {gpu['index']} of {alias[gpu['node']]}"
        if gpu["drained"]:
            yield skipped(f"{name} is drained")
        elif gpu["missing"] or gpu["state"] != "HEALTHY":
            state = "missing" if gpu["missing"] else gpu["state"].lower()
            yield failed(f"{name} is {state}", gpu["reason"])


def host(place: NodeCapacity, probe: Probe, gpus: types.GpuList) -> Iterator[Finding]:
    """Yield a summary of a node's hardware and versions, and warnings about its shared and locked memory."""
    count = sum((gpu["node"], gpu["model"]) == (place.name, place.model) for gpu in gpus["gpus"])
    driver = next((node for node in gpus["nodes"] if node["name"] == place.name), None)
    locked = "unlimited" if probe.locked_bytes is None else size(probe.locked_bytes)
    facts = [
        f"{count} x {place.model}" if place.model else "no GPU",
        probe.processor,
        driver and driver["driver_version"] and f"driver {driver['driver_version']}",
        probe.nccl and f"NCCL {probe.nccl}",
        f"torch {probe.torch}",
        f"Python {probe.python}",
        f"shared memory {size(probe.shared_bytes)} free",
        f"locked memory {locked}",
    ]
    yield passed(f"{place.alias}: {', '.join(filter(None, facts))}")
    if probe.shared_bytes < LEAST_SHARED_BYTES:
        yield Finding(
            Status.WARNING,
            f"{place.alias} has little shared memory, which NCCL and loaders need; give its container --shm-size 1g",
        )
    if probe.has_rdma and probe.locked_bytes is not None:
        yield Finding(
            Status.WARNING,
            f"{place.alias} has RDMA devices but limits locked memory; start it with 'ulimit -l unlimited'",
        )


def versions(probes: Iterable[Probe]) -> Iterator[Finding]:
    if len(torch_versions := sorted({probe.torch for probe in probes})) > 1:
        yield Finding(
            Status.WARNING,
            f"nodes differ in torch ({', '.join(torch_versions)}), so a job's bits can change when it moves",
        )


def faults(devices: Sequence[Device]) -> dict[str, Finding]:
    """Return a failure, by label, for each device that failed its probe or disagrees with the others of its model."""
    failures = {device.label: fault for device in devices if (fault := _fault(device))}
    for kind, peers in _by_kind(
        device for device in devices if device.label not in failures
    ).items():
        votes = Counter(tuple(device.probe.digests.items()) for device in peers).most_common(2)
        is_tie = len(votes) > 1 and votes[0][1] == votes[1][1]
        for device in peers:
            own = tuple(device.probe.digests.items())
            if is_tie or own != votes[0][0]:
                other = dict(next(digests for digests, _ in votes if digests != own))
                kernels = ", ".join(name for name, digest in own if other.get(name) != digest)
                text = f"{device.label} computes other bits than {'another' if is_tie else 'most'} of {kind}: {kernels}"
                failures[device.label] = failed(text, "", device.job_id)
    return failures


def bits(devices: Sequence[Device]) -> Iterator[Finding]:
    wrong = faults(devices)
    yield from wrong.values()
    for kind, peers in _by_kind(device for device in devices if device.label not in wrong).items():
        if len(peers) == 1:
            yield skipped(f"{peers[0].label} has no other {kind} to be compared with")
        else:
            kernels = len(peers[0].probe.digests)
            yield passed(
                f"{len(peers)} x {kind}: the same bits from {kernels} kernels and their gradients"
            )


def _fault(device: Device) -> Finding | None:
    probe = device.probe
    if probe.error:
        return failed(f"{device.label} cannot compute", probe.error, device.job_id)
    if wrong := [name for name, error in probe.errors.items() if error > MAX_RELATIVE_ERROR]:
        return failed(f"{device.label} has wrong results: {', '.join(wrong)}", "", device.job_id)
    if probe.unstable:
        text = f"{device.label} computes other bits the second time: {', '.join(probe.unstable)}"
        return failed(text, "", device.job_id)
    return None


def _by_kind(devices: Iterable[Device]) -> dict[str, list[Device]]:
    kinds = defaultdict(list)
    for device in devices:
        kinds[device_kind(device.place, device.probe)].append(device)
    return kinds


def bandwidth(where: str, outcome: Outcome, ranks: int, size_bytes: int) -> Finding:
    """Evaluate a bandwidth job. Only wrong or missing sums fail; speed is reported as the bus bandwidth of nccl-tests."""
    if problem := unfinished(where, outcome):
        return problem
    sums = outcome.all(Sum)
    if wrong := sorted({record.name for record in sums if not record.is_right}):
        return failed(f"{where}: wrong results of {' and '.join(wrong)}", "", outcome.job_id)
    if len(sums) != 2 * ranks:
        return failed(f"{where}: not all ranks have reported", "", outcome.job_id)
    slowest = {
        record.name: record.seconds for record in sorted(sums, key=lambda record: record.seconds)
    }
    bus_gb = 2 * (ranks - 1) / ranks * size_bytes / 1e9
    speeds = ", ".join(f"{name} {bus_gb / slowest[name]:.3g} GB/s" for name in sorted(slowest))
    return passed(f"{where}, {ranks} ranks, {size(size_bytes)}: {speeds}")


def same_end(what: str, undisturbed: Outcome, others: Mapping[str, Outcome]) -> Finding:
    """Check that each of ``others`` has the undisturbed job's final digest, and no more failures than planned kills."""
    for name, outcome in {"undisturbed": undisturbed, **others}.items():
        if problem := unfinished(f"{what}, {name}", outcome):
            return problem
        kills = len(outcome.all(Kill))
        if name == "killed" and not kills:
            return failed(f"{what}: no rank was killed", "", outcome.job_id)
        if outcome.failures > kills:
            text = f"{what}, {name}: {outcome.failures} failures after {kills} kills"
            return failed(text, "", outcome.job_id)
        if len(_digests(outcome)) != 1 or _digests(outcome) != _digests(undisturbed):
            text = f"{what}, {name}: it ends with other bits"
            return failed(text, "", *dict.fromkeys((undisturbed.job_id, outcome.job_id)))
    return passed(f"{what}: the same bits {', '.join(['undisturbed', *others])}")


def _digests(outcome: Outcome) -> set[str]:
    """Return a job's distinct final digests: those that a script's ranks printed, or else its state digest."""
    return {record.digest for record in outcome.all(Weights)} or {outcome.digest} - {""}


def has_shrunk(outcome: Outcome, workers: int) -> bool:
    """Return whether a job failed or ran on fewer than ``workers`` ranks, rather than getting all its slots after all."""
    return bool(outcome.problem) or any(
        record.ranks < workers for record in outcome.all(Generation)
    )


def kills(undisturbed: Outcome, killed: Outcome, planned: int) -> Iterator[Finding]:
    yield from _survived("", undisturbed, killed, planned)
    if not killed.problem:
        yield _growth(killed)


def across_hosts(
    where: str, undisturbed: Outcome, killed: Outcome, planned: int
) -> Iterator[Finding]:
    """Check that a multi-node job survived its ``planned`` kills, and report whether it summed hierarchically."""
    yield from _survived(f"{where}, ", undisturbed, killed, planned)
    if killed.problem:
        return
    if any(choice.is_hierarchical for choice in killed.all(SumChoice)):
        yield passed("gradients were summed hierarchically, host by host")
    else:
        yield skipped(
            "the hierarchical sum: these nodes share a host, or flat sums suit them better"
        )


def _survived(
    prefix: str, undisturbed: Outcome, killed: Outcome, planned: int
) -> Iterator[Finding]:
    moments = Counter(kill.moment for kill in killed.all(Kill))
    count = moments.total()
    what = (
        f"{prefix}{counted(count, 'kill')}, {count - moments['training']} of them while connecting"
    )
    if moments["nccl"]:
        what += f" ({moments['nccl']} within NCCL)"
    yield same_end(what, undisturbed, {"killed": killed})
    if not killed.problem and count < planned:
        yield failed(f"only {count} of {planned} kills happened", "", killed.job_id)


def in_place(where: str, undisturbed: Outcome, killed: Outcome) -> Finding:
    """Check that a killed job has the undisturbed result and that its survivors kept their processes.

    The result alone proves nothing, because a restart of all ranks would give the same one.
    """
    what = f"recovery in place, {where}"
    finding = same_end(what, undisturbed, {"killed": killed})
    victims = {kill.rank for kill in killed.all(Kill)}
    starts = Counter(start.rank for start in killed.all(Start) if start.rank not in victims)
    if finding.status is Status.PASSED and set(starts.values()) != {1}:
        return failed(f"{what}: the survivors were restarted; the log says why", "", killed.job_id)
    return finding


def _growth(killed: Outcome) -> Finding:
    """Check the longest-lived process for leaks over the second half of its life, after its caches have filled."""
    lives = defaultdict(list)
    for record in killed.all(Holdings):
        lives[record.process].append(record)
    life = max(lives.values(), key=len, default=[])
    if len(life) < LEAST_SAMPLES:
        return skipped("growth: no process lived through enough recoveries")
    first, last = life[(len(life) - 1) // 2], life[-1]
    recoveries = last.generation - first.generation
    changes, leaks = [], []
    for key, (name, limit) in GROWTH_PER_KILL.items():
        if key in first.held:
            before, after = first.held[key], last.held[key]
            shown = size if key.endswith("_bytes") else str
            changes.append(f"{name} {shown(before)} to {shown(after)}")
            if after - before > limit * recoveries:
                leaks.append(changes[-1])
    if leaks:
        text = f"a survivor grows over {recoveries} recoveries: {', '.join(leaks)}"
        return failed(text, "", killed.job_id)
    return passed(f"a survivor over its last {recoveries} recoveries: {', '.join(changes)}")


def side_by_side(outcomes: Sequence[Outcome]) -> Finding:
    """Check that two concurrent probe scripts used different GPUs and computed identical results."""
    what, jobs = "two scripts side by side", [outcome.job_id for outcome in outcomes]
    if problem := unfinished(what, *outcomes):
        return problem
    probes = [probe for outcome in outcomes for probe in outcome.all(Probe)]
    if len(probes) != len(outcomes) or any(probe.error for probe in probes):
        return failed(
            f"{what}: one cannot compute", "".join(probe.error for probe in probes), *jobs
        )
    first, second = probes
    if first.gpu and first.gpu == second.gpu:
        return failed(f"{what}: both have the same GPU", "", *jobs)
    if first.digests != second.digests:
        return failed(f"{what}: they compute other bits", "", *jobs)
    return passed(f"{what}: the same bits{', each on its own GPU' if first.gpu else ''}")


def speed(ours: Outcome, ddp: Outcome, ranks: int, memory: str) -> Finding:
    """Report the step time and peak memory of DistroML's job (``ours``) next to DDP's.

    ``memory`` names the type of memory measured. There is no threshold, because that would depend on the model.
    """
    measured = []
    for name, outcome in (("data_parallel", ours), ("DDP", ddp)):
        if problem := unfinished(name, outcome):
            return problem
        if not (records := outcome.all(Speed)):
            return failed(f"{name}: rank 0 has not reported", "", outcome.job_id)
        measured.append(records[-1])
    own, baseline = measured
    return passed(
        f"{ranks} ranks: a step takes {own.step_s * 1000:.1f} ms, with DDP {baseline.step_s * 1000:.1f} ms "
        f"({own.step_s / baseline.step_s:.2f} times); peak {memory} {size(own.peak_bytes)}, with DDP {size(baseline.peak_bytes)}"
    )
