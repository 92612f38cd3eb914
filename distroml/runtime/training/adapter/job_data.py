"""Opens an adapter job's registered datasets through the node and applies ``dataset_options``."""

from __future__ import annotations

import pkgutil
from collections.abc import Sequence
from functools import partial

from distroml.errors import InvalidSpec, NotFound
from distroml.model.datasets.dataset import PinnedDataset
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.datasets.cache.client import NodeLink
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.reading import waits
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.opening import of_job
from distroml.runtime.datasets.reading.transforms import Transform
from distroml.runtime.datasets.schema import labels
from distroml.runtime.training.adapter import job_labels
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.batches.pairs import Pairing
from distroml.runtime.training.batches.registered import Registered
from distroml.spec import JobSpec
from distroml.spec.datasets import check_transform, held_out_of


def pinned_dataset(plan: WorkerPlan) -> Dataset:
    """Open the dataset versions pinned at submission, with labels renumbered to match the model."""
    dataset, spec = _opened(plan, plan.datasets), plan.spec
    if dataset.classes and spec.init_from and spec.init_from.job:
        before = waits.with_retries(partial(_classes_before, NodeLink.of_plan(plan)))
        dataset = job_labels.align_with_lineage(before, dataset, spec)
    return job_labels.settled(dataset, spec)


def _classes_before(link: NodeLink) -> list[labels.Classes]:
    """Return the class names of each job that the initial weights descend from, oldest job first."""
    return [
        labels.united(labels.classes_of(link.index(version).summary) for version in versions)
        for versions in link.lineage()
    ]


def held_out_dataset(plan: WorkerPlan) -> Dataset | None:
    """Open the dataset that ``dataset_options.evaluate_on`` names, or return None if it is unset.

    Raises:
        InvalidSpec: the dataset is not registered.
    """
    if not (reference := held_out_of(plan.spec)):
        return None
    try:
        version = waits.with_retries(partial(NodeLink.of_plan(plan).resolve, reference))
    except NotFound as error:
        field = "dataset_options.evaluate_on"
        raise InvalidSpec(f"{field}: {error.detail}", field=field) from None
    return _opened(plan, [PinnedDataset(dataset=version, lanes=lanes_for(version.extent))])


def _opened(plan: WorkerPlan, pinned: Sequence[PinnedDataset]) -> Dataset:
    members = waits.with_retries(partial(of_job, NodeLink.of_plan(plan), tuple(pinned)))
    return Dataset(members, seed=plan.spec.seed)


def transformed(dataset: Dataset, spec: JobSpec) -> Dataset:
    """Return the dataset with ``dataset_options.transform`` appended to its transforms.

    Raises:
        InvalidSpec: the transform cannot be imported.
    """
    name = spec.dataset_options.get("transform")
    return dataset.with_transform(_transform(name)) if name else dataset


def _transform(name: object) -> Transform:
    field = "dataset_options.transform"
    check_transform(name, field)
    try:
        transform: Transform = pkgutil.resolve_name(str(name))
    except (ModuleNotFoundError, AttributeError) as error:
        raise InvalidSpec(
            f"{field} '{name}': {error}. Install it on every node, or upload it: distroml submit --code . JOB_FILE",
            field=field,
        ) from error
    return transform() if isinstance(transform, type) else transform


def shaped_for(adapter: FrameworkAdapter, dataset: Dataset) -> Registered:
    """Wrap a registered dataset so that it yields batches in the format that the adapter expects.

    Samples become (inputs, targets) pairs. They keep their fields instead if the adapter overrides ``forward``,
    ``train_step`` or ``collate`` and the job names neither inputs nor targets.
    """
    kind, spec = type(adapter), adapter.spec
    dataset = transformed(dataset, spec)
    pairing = Pairing.of(spec.dataset_options).settled_by(dataset)
    needs_pairs = not overrides(kind, "forward", "train_step", "collate")
    return Registered(
        dataset,
        pair=pairing if pairing.is_asked_for or needs_pairs else None,
        collate=adapter.collate if overrides(kind, "collate") else None,
    )
