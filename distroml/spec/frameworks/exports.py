"""What ``distroml checkpoint export`` can write besides plain weights: a model in its framework's own form."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from distroml.spec.frameworks.fine_tunes.optimizer_checks import is_schedule_free

if TYPE_CHECKING:
    from pathlib import Path

    from distroml.spec.fields.job import JobSpec

FOLDER: Final = ""
"""Among suffixes: the output is a folder, of any name."""


class Exporter(NamedTuple):
    """How one framework's models are written."""

    module: str
    """Has ``export(request: Export) -> None``. It is imported on the user's machine, and only when it is needed."""
    suffixes: tuple[str, ...]
    """Of the outputs that it writes."""
    options: tuple[str, ...] = ()
    """The optional fields of ``Export`` that it reads; the others are refused."""
    needs_optimizer: bool = False
    """Whether ``Export.weights`` always has the optimizer's tensors too, under ``optimizer.``."""

    def reads_optimizer(self, spec: JobSpec) -> bool:
        """Return whether the export of this job needs the optimizer's tensors."""
        return self.needs_optimizer or is_schedule_free(spec.huggingface)


class Export(NamedTuple):
    """One call of an exporter."""

    spec: JobSpec
    weights: Path
    """A safetensors file: the model's tensors under their own names, and under ``values/`` those of the adapter's attributes.
    Its metadata ``values`` has the checkpoint's plain values, as JSON."""
    output: Path
    """Does not exist yet. It is a draft, which gets the user's path once the exporter has returned."""
    dtype: str | None = None
    merge: bool = False


_FRAMEWORKS = "distroml.runtime.training.frameworks"
EXPORTERS: Final = {
    "huggingface": Exporter(f"{_FRAMEWORKS}.huggingface.export", (FOLDER,), ("dtype", "merge")),
    "jax": Exporter(f"{_FRAMEWORKS}.jax.export", (FOLDER,)),
    "tensorflow": Exporter(f"{_FRAMEWORKS}.tensorflow.export", (".keras",), needs_optimizer=True),
}
