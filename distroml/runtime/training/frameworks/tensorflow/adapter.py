"""``KerasAdapter``: what a user of Keras writes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.spec import JobSpec


class KerasAdapter(ArrayAdapter):
    """The entrypoint of a job with ``framework: tensorflow``.

    It needs ``build_model``, and ``build_dataset`` unless the job names a registered dataset. As for ``model.fit``, a batch is
    ``x``, ``(x, y)`` or ``(x, y, sample_weight)``.
    """

    framework: ClassVar[str] = "tensorflow"
    class_weight: Mapping[int, float] | None = None
    """The weight of each class in the loss, as the argument of ``model.fit``. Evaluations do not use it."""

    def build_model(self, spec: JobSpec) -> Any:
        """A new ``keras.Model``, compiled with its optimizer, loss and metrics. Its initial weights follow from the job's seed."""
        raise NotImplementedError
