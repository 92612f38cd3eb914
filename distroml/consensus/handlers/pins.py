"""The datasets of a job that is submitted: the versions that its proposer chose must still be there."""

from __future__ import annotations

from distroml.commands import SubmitJob
from distroml.consensus.handlers.change import Refused
from distroml.consensus.state import ClusterState
from distroml.datasets import DatasetVersion, PinnedDataset, resolve
from distroml.errors import InvalidSpec, NotFound
from distroml.spec_datasets import dataset_text, registered_in


def pinned(state: ClusterState, command: SubmitJob) -> tuple[PinnedDataset, ...]:
    """What the job trains on. Raises Refused unless there is a pin for each dataset that it names."""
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


def find_version(
    state: ClusterState, project: str, reference: str, slug: str = NotFound.slug
) -> DatasetVersion:
    """Find a version. Raises Refused where there is none."""
    try:
        return resolve(state.datasets, project, reference)
    except NotFound as error:
        raise Refused(slug, error.detail) from None
