"""Pinning of the dataset versions and sample order of a submitted job. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.consensus.state import ClusterState
from distroml.errors import InvalidSpec, NotFound
from distroml.http.services import ObservedNode
from distroml.model import NodeStatus
from distroml.model.datasets.dataset import DatasetVersion, PinnedDataset, resolve
from distroml.model.datasets.references import registered_in
from distroml.runtime.datasets.cache.server import budget
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.spec import JobSpec
from distroml.spec.datasets import Mix, held_out_of


def pins_for(state: ClusterState, spec: JobSpec) -> tuple[PinnedDataset, ...]:
    """Resolve the registered datasets of a specification to pinned versions.

    The result is sorted by name and version, so that the order in which a mix was written does not matter.

    Raises:
        InvalidSpec: a dataset does not exist or is named twice.
    """
    inherited = _inherited(state, spec)
    pins: dict[tuple[str, int], PinnedDataset] = {}
    for reference, weight in registered_in(spec, state.datasets).items():
        field = f"dataset.mix.{reference}" if isinstance(spec.dataset, Mix) else "dataset"
        version = _version(state, spec, reference, inherited, field)
        if (version.name, version.version) in pins:
            raise InvalidSpec(
                f"dataset.mix has {version.reference} twice, by its name alone and with its version; keep one.",
                field=field,
            )
        inherited_lanes = (
            pinned.lanes for pinned in inherited if _is_read_alike(pinned.dataset, version)
        )
        lanes = next(inherited_lanes, None) or lanes_for(
            version.extent, workers=spec.resources.workers, shuffle=version.shuffle
        )
        pins[version.name, version.version] = PinnedDataset(
            dataset=version, lanes=lanes, weight=weight
        )
    if pins and (held_out := held_out_of(spec)):
        _version(state, spec, held_out, (), "dataset_options.evaluate_on")
    return tuple(pins[key] for key in sorted(pins))


def check_caches(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    spec: JobSpec,
    pinned: tuple[PinnedDataset, ...],
) -> None:
    """Raise InvalidSpec if the nodes' dataset caches cannot hold the job's working set."""
    rooms = {
        name: budget.NodeCapacity(
            slots=node.slots, cache_bytes=observed[name].report.data_cache_bytes
        )
        for name, node in state.nodes.items()
        if name in observed and node.slots and node.status is NodeStatus.ALIVE and not node.drained
    }
    if pinned and (reason := budget.refusal(pinned, spec, rooms)):
        raise InvalidSpec(reason, field="dataset")


def _inherited(state: ClusterState, spec: JobSpec) -> tuple[PinnedDataset, ...]:
    """Return the pinned datasets of the job that this one resumes from, if any.

    The new job must reuse them, because a step number identifies a position only in the original sample order.
    """
    start = spec.init_from
    origin = state.known_job(
        (start.job if start and not start.weights_only else spec.continues) or ""
    )
    return origin.datasets if origin and origin.project == spec.project else ()


def _version(
    state: ClusterState,
    spec: JobSpec,
    reference: str,
    inherited: tuple[PinnedDataset, ...],
    field: str,
) -> DatasetVersion:
    previous = [
        pinned.dataset.reference for pinned in inherited if pinned.dataset.name == reference
    ]
    try:
        return resolve(state.datasets, spec.project, previous[-1] if previous else reference)
    except NotFound as error:
        hint = (
            f" The job {'that it continues' if spec.continues else 'of init_from'} trained on {previous[-1]}; name a version with its files."
            if previous
            else ""
        )
        raise InvalidSpec(f"{field}: {error.detail}{hint}", field=field) from None


def _is_read_alike(version: DatasetVersion, other: DatasetVersion) -> bool:
    return (version.digest, version.shuffle) == (other.digest, other.shuffle)
