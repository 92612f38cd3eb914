"""Keeps class indices consistent across a job's initial weights, training data and evaluation data."""

from __future__ import annotations

from collections.abc import Sequence

from distroml.errors import InvalidDataset
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.labels import Classes, Names, shown
from distroml.spec import JobSpec


def align_with_lineage(lineage: Sequence[Classes], dataset: Dataset, spec: JobSpec) -> Dataset:
    """Renumber the dataset's classes to match the jobs that produced the initial weights, if compatible."""
    numbering = {}
    for field, own in dataset.classes.items():
        known: Names = ()
        for names in (classes[field] for classes in lineage if field in classes):
            known = known if _fits(names, known, spec) else names
        if _fits(own, known, spec):
            numbering[field] = known
        elif known and own[: len(known)] != known and known[: len(own)] != own:
            say(
                f"distroml: The weights of init_from were trained on the classes {shown(known)}, and {field!r} of "
                f"{dataset!r} has {shown(own)}. The model's outputs now mean these."
            )
    return dataset.with_classes(numbering)


def _fits(own: Names, known: Names, spec: JobSpec) -> bool:
    """Return whether the dataset's classes ``own`` can use the numbering of the ``known`` classes.

    A built-in model keeps the head of its initial weights, so a subset is enough. A user's adapter may build a smaller
    head for fewer classes, so the sets must be equal.
    """
    return set(own) <= set(known) if spec.entrypoint is None else set(own) == set(known)


def settled(dataset: Dataset, spec: JobSpec) -> Dataset:
    """Return the training dataset with its final class numbering, and log any renumbering."""
    if not any(member.renumbering for member in dataset.members):
        return dataset
    if len(dataset.members) > 1 and _maps_labels(spec):
        say(
            f"distroml: The parts of {dataset!r} number their classes differently. With dataset_options.transform and "
            "dataset_options.classes both set, mapping them is left to the transform."
        )
        return dataset.with_classes(False)
    say(f"distroml: {labels.told(repr(dataset), dataset.classes)}")
    return dataset


def _maps_labels(spec: JobSpec) -> bool:
    return bool(spec.dataset_options.get("transform") and spec.dataset_options.get("classes"))


def held_out(dataset: Dataset, trained: Dataset, spec: JobSpec) -> Dataset:
    """Renumber a held-out dataset's classes to match the training dataset.

    If the datasets share no class name, this logs a message and keeps the labels.

    Raises:
        InvalidDataset: the held-out data has a class for which a built-in model has no output.
    """
    numbering = dict(dataset.classes)
    for field in sorted(numbering.keys() & trained.classes.keys()):
        own, known = numbering[field], trained.classes[field]
        unknown = sorted(set(own) - set(known))
        problem = f"{dataset!r} has classes in {field!r} that are missing from {trained!r}: {shown(unknown)}."
        if set(own).isdisjoint(known):
            say(f"distroml: {problem} The two share no name, so its labels are taken as they are.")
            continue
        numbering[field] = known
        if unknown and _has_only_outputs_for(field, spec):
            raise InvalidDataset(
                f"{problem} Register it without them (--exclude), or give the model outputs for them: "
                f"dataset_options.classes: {len(known) + len(unknown)}."
            )
        if unknown:
            say(f"distroml: {problem} They get the labels from {len(known)} on.")
    changed = dataset.with_classes(numbering)
    if any(member.renumbering for member in changed.members):
        say(f"distroml: {labels.told(repr(changed), changed.classes)}")
    return changed


def _has_only_outputs_for(field: str, spec: JobSpec) -> bool:
    """Return whether ``field`` is the target of a built-in classifier whose head is sized by the training classes."""
    options = spec.dataset_options
    is_target = field == (options.get("targets") or "label") and spec.model != "transformer"
    is_built_in = spec.entrypoint is None and spec.huggingface is None
    return is_built_in and is_target and not options.get("classes")
