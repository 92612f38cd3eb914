"""The labels of a job mean the same in its initial weights, in all that it trains on, and in what it is evaluated on."""

from __future__ import annotations

from collections.abc import Sequence

from distroml.errors import InvalidDataset
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.labels import Classes, Names, shown
from distroml.spec import JobSpec


def after(lineage: Sequence[Classes], dataset: Dataset, spec: JobSpec) -> Dataset:
    """Numbered as in the jobs from which the weights come, where these had all of its classes."""
    given = {}
    for field, own in dataset.classes.items():
        known: Names = ()
        for names in (one[field] for one in lineage if field in one):
            known = known if _fits(names, known, spec) else names
        if _fits(own, known, spec):
            given[field] = known
        elif known and own[: len(known)] != known and known[: len(own)] != own:
            say(
                f"distroml: The weights of init_from were trained on the classes {shown(known)}, and {field!r} of "
                f"{dataset!r} has {shown(own)}. The model's outputs now mean these."
            )
    return dataset.with_classes(given)


def _fits(own: Names, known: Names, spec: JobSpec) -> bool:
    """An adapter may build a smaller head for fewer classes; a built-in model keeps that of its weights."""
    return set(own) <= set(known) if spec.entrypoint is None else set(own) == set(known)


def settled(dataset: Dataset, spec: JobSpec) -> Dataset:
    """The training data, after logging which labels differ from the stored ones."""
    if not any(one.renumbering for one in dataset.members):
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
    """Numbered as the training data are. Where the two share no name, that is only logged.

    Raises:
        InvalidDataset: it has a class for which a built-in model has no output.
    """
    given = dict(dataset.classes)
    for field in sorted(given.keys() & trained.classes.keys()):
        own, known = given[field], trained.classes[field]
        unknown = sorted(set(own) - set(known))
        problem = f"{dataset!r} has classes in {field!r} that are missing from {trained!r}: {shown(unknown)}."
        if set(own).isdisjoint(known):
            say(f"distroml: {problem} The two share no name, so its labels are taken as they are.")
            continue
        given[field] = known
        if unknown and _has_only_outputs_for(field, spec):
            raise InvalidDataset(
                f"{problem} Register it without them (--exclude), or give the model outputs for them: "
                f"dataset_options.classes: {len(known) + len(unknown)}."
            )
        if unknown:
            say(f"distroml: {problem} They get the labels from {len(known)} on.")
    changed = dataset.with_classes(given)
    if any(one.renumbering for one in changed.members):
        say(f"distroml: {labels.told(repr(changed), changed.classes)}")
    return changed


def _has_only_outputs_for(field: str, spec: JobSpec) -> bool:
    options = spec.dataset_options
    is_target = field == (options.get("targets") or "label") and spec.model != "transformer"
    is_built_in = spec.entrypoint is None and spec.huggingface is None
    return is_built_in and is_target and not options.get("classes")
