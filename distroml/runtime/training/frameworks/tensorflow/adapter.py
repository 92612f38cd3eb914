"""``KerasAdapter``: the interface that Keras users implement."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.spec import JobSpec


class KerasAdapter(ArrayAdapter):
    """Base class that defines the model and data of a job with ``framework: tensorflow``.

    Override ``build_model``, and ``build_dataset`` unless the job names a registered dataset. As in ``model.fit``, a
    batch is ``x``, ``(x, y)`` or ``(x, y, sample_weight)``.
    """

    framework: ClassVar[str] = "tensorflow"
    class_weight: Mapping[int, float] | None = None
    """The loss weight of each class, like ``class_weight`` in ``model.fit``. Evaluation ignores it."""

    def build_model(self, spec: JobSpec) -> Any:
        """Create and return a ``keras.Model`` that is compiled with its optimizer, loss and metrics.

        The job's seed determines the initial weights.
        """
        raise NotImplementedError
