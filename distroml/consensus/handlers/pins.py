"""Pins the dataset versions of a submitted job, including those inherited from another job."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.handlers.change import Refused
from distroml.consensus.state import ClusterState
from distroml.errors import InvalidSpec, NotFound
from distroml.model import Job
from distroml.model.commands import SubmitJob
from distroml.model.datasets.dataset import DatasetVersion, PinnedDataset, resolve
from distroml.model.datasets.references import registered_in
from distroml.spec.datasets import dataset_text

MAX_LINEAGE = 4
"""The maximum length of a job's lineage, the datasets that its predecessors trained on.

A longer lineage retains its first and its latest entries.
"""


def pinned(state: ClusterState, command: SubmitJob) -> tuple[PinnedDataset, ...]:
    """Return the dataset versions that a job trains on. Raises Refused if any pin is missing."""
    spec = command.spec
    if len(command.datasets) != len(registered_in(spec, state.datasets)):
        raise Refused(
            InvalidSpec.slug,
            f"dataset: {dataset_text(spec.dataset)} was registered or removed while the job was submitted; submit it again.",
        )
    return tuple(
        PinnedDataset(
            dataset=find_version(state, spec.project, pin.reference, InvalidSpec.slug),
            lanes=pin.lanes,
            weight=pin.weight,
        )
        for pin in command.datasets
    )


def inheriting(state: ClusterState, job: Job) -> Job:
    """Return a new job with the dataset pins and lineage of its ``continues`` or ``init_from`` job."""
    start = job.spec.init_from
    origin = state.known_job((start.job if start else job.spec.continues) or "")
    if origin is None:
        return job
    lineage, last = origin.lineage, tuple(pin.dataset for pin in origin.datasets)
    if last and lineage[-1:] != (last,):
        lineage = (*lineage[:1], *lineage[1:][2 - MAX_LINEAGE :], last)
    paths = {} if start and start.weights_only else origin.path_pins
    # Paths that are no longer opened would otherwise add up to the limit of pins.
    paths = {key: pin for key, pin in paths.items() if not pin.is_inherited} or paths
    return replace(
        job,
        path_pins={key: replace(pin, generation=0) for key, pin in paths.items()},
        opened={} if start and start.weights_only else origin.opened,
        lineage=lineage if job.datasets else (),
    )


def find_version(
    state: ClusterState, project: str, reference: str, slug: str = NotFound.slug
) -> DatasetVersion:
    """Resolve a dataset reference to a version, or raise Refused with ``slug``."""
    try:
        return resolve(state.datasets, project, reference)
    except NotFound as error:
        raise Refused(slug, error.detail) from None
