"""JSON Schema extensions that let a form be generated for a job specification.

Choices are not declared as ``enum``: a newer node may have more of them, and generated clients must still parse its
jobs.
"""

from __future__ import annotations

from typing import Any

from distroml.spec import JobSpec
from distroml.spec.checks import CHOICES
from distroml.spec.fields import Scope, declarations
from distroml.spec.frameworks.fine_tunes import checks as fine_tune_checks
from distroml.spec.names import BUILT_IN

_OPEN = {"model": CHOICES["model"], "dataset": BUILT_IN}
"""Example values for the fields that also accept other values."""


def annotate(components: dict[str, Any]) -> None:
    """Add ``x-scope``, and ``x-choices`` or ``examples``, to the schemas of ``JobSpec`` and its sections."""
    if JobSpec.__name__ not in components:
        return
    choices = CHOICES | {
        f"huggingface.{path}": tuple(values) for path, values in fine_tune_checks.CHOICES.items()
    }
    for field in declarations(JobSpec):
        schema = components[field.owner.__name__]["properties"][field.name]
        # A script may name a registered dataset, though no built-in one.
        scope = Scope.BOTH if field.path.partition(".")[0] == "dataset" else field.scope
        schema["x-scope"] = scope.name.lower()
        if field.path in _OPEN:
            schema["examples"] = list(_OPEN[field.path])
        elif field.path in choices:
            schema["x-choices"] = list(choices[field.path])
