"""Validation and helpers for a specification's ``dataset``: a name, or a mix of registered datasets."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final

from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import MAX_SHOWN, meant
from distroml.errors import InvalidSpec
from distroml.spec.fields.sections import Mix as Mix
from distroml.spec.names import BUILT_IN, parse_reference

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

MAX_WORD_CHARACTERS: Final = 63
"""The longest ``dataset`` string that nodes from before registered datasets can decode."""
_FORMS: Final = "a registered dataset, such as wiki or wiki@3"
_FUNCTION: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*\Z")


def is_built_in(dataset: str | Mix) -> bool:
    return isinstance(dataset, str) and dataset in BUILT_IN


def dataset_text(dataset: str | Mix) -> str:
    """Format a dataset name or mix as one line, which is identical for equal mixes."""
    if isinstance(dataset, str):
        return dataset
    return " + ".join(f"{weight:g} {name}" for name, weight in sorted(dataset.mix.items()))


def held_out_of(spec: JobSpec) -> str:
    """Return the registered dataset on which a job evaluates, or "" if there is none."""
    return str(spec.dataset_options.get("evaluate_on", ""))


def is_free_text(spec: JobSpec) -> bool:
    """Return whether ``spec.dataset`` may be an arbitrary string that only the job's entrypoint interprets."""
    dataset = spec.dataset
    is_word = isinstance(dataset, str) and len(dataset) <= MAX_WORD_CHARACTERS
    return is_word and spec.entrypoint is not None


def check_dataset(spec: JobSpec) -> None:
    """Check the syntax of ``spec.dataset``. Only the cluster can check that the datasets exist.

    Raises:
        InvalidSpec: a reference is malformed, or a mix is empty or has an invalid weight.
    """
    dataset = spec.dataset
    if isinstance(dataset, Mix):
        _check_mix(dataset)
    elif not (is_free_text(spec) or is_built_in(dataset) or parse_reference(dataset)):
        raise InvalidSpec(
            f"dataset must be one of: {', '.join(BUILT_IN)}, or {_FORMS}; not {dataset!r}"
            f"{meant(dataset, BUILT_IN)}.{lookalike(dataset)}{_as_place(dataset)}",
            field="dataset",
        )


def check_transform(value: object, field: str) -> None:
    """Raise ``InvalidSpec`` unless ``value`` has the form ``package.module:function``."""
    if not isinstance(value, str) or not _FUNCTION.match(value):
        raise InvalidSpec(
            f"{field} must look like 'package.module:function', not {str(value)[:MAX_SHOWN]!r}.",
            field=field,
        )


def _as_place(dataset: str) -> str:
    if "/" not in dataset:
        return ""
    return " Files get a name first: distroml dataset add NAME PATH."


def _check_mix(dataset: Mix) -> None:
    if not dataset.mix:
        raise InvalidSpec(
            "dataset.mix is empty; it has weights by dataset, such as {wiki@3: 0.7, code@1: 0.3}.",
            field="dataset.mix",
        )
    for reference, weight in dataset.mix.items():
        shown = reference[:MAX_SHOWN]
        field = f"dataset.mix.{shown}"
        if parse_reference(reference) is None:
            why = "is built in" if reference in BUILT_IN else "is not a valid name"
            raise InvalidSpec(
                f"dataset.mix: each part is {_FORMS}; {shown!r} {why}.{lookalike(shown)}",
                field=field,
            )
        if not 0 < weight < math.inf:
            raise InvalidSpec(
                f"{field} must be a finite number above 0, not {weight}; leave a dataset out to have none of it.",
                field=field,
            )
    if not math.isfinite(sum(dataset.mix.values())):
        raise InvalidSpec(
            "dataset.mix: the weights are too large to be added up; only their proportions count.",
            field="dataset.mix",
        )
