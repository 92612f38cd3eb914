"""Extraction of the registered datasets that a job specification refers to."""

from __future__ import annotations

from distroml.model.datasets.dataset import Catalogs, versions_of
from distroml.spec import JobSpec
from distroml.spec.datasets import Mix, is_free_text
from distroml.spec.names import BUILT_IN, parse_reference


def registered_in(spec: JobSpec, shelves: Catalogs) -> dict[str, float]:
    """Return the dataset references in ``spec.dataset`` that must be registered, with their weights.

    ``shelves`` holds each project's catalog. It is consulted only if the field may also be free text, so a returned
    dataset need not exist.
    """
    if isinstance(spec.dataset, Mix):
        return spec.dataset.mix
    wanted = None if spec.dataset in BUILT_IN else parse_reference(spec.dataset)
    if wanted is None or (
        is_free_text(spec) and not versions_of(shelves, spec.project, wanted.name)
    ):
        return {}
    return {spec.dataset: 1.0}
