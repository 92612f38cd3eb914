"""The framework-native model formats that ``distroml checkpoint export`` can write besides plain weights."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from distroml.spec.frameworks.fine_tunes.optimizer_checks import is_schedule_free

if TYPE_CHECKING:
    from pathlib import Path

    from distroml.spec.fields.job import JobSpec

FOLDER: Final = ""
"""The entry of ``Exporter.suffixes`` that means the output is a folder with any name."""


class Exporter(NamedTuple):
    """A description of the exporter for one framework's models."""

    module: str
    """The module that defines ``export(request: Export) -> None``. It is imported on demand, on the user's machine."""
    suffixes: tuple[str, ...]
    """The file suffixes of the supported outputs."""
    options: tuple[str, ...] = ()
    """The optional fields of ``Export`` that the exporter supports. The others are rejected."""
    needs_optimizer: bool = False
    """Whether ``Export.weights`` always has the optimizer's tensors too, under ``optimizer.``."""

    def reads_optimizer(self, spec: JobSpec) -> bool:
        """Return whether the export of this job needs the optimizer's tensors."""
        return self.needs_optimizer or is_schedule_free(spec.huggingface)


class Export(NamedTuple):
    """The arguments of one call to an exporter."""

    spec: JobSpec
    weights: Path
    """A safetensors file with the model's tensors and, under ``values/``, the adapter's tensor attributes.

    Its metadata key ``values`` holds the checkpoint's non-tensor values as JSON.
    """
    output: Path
    """A temporary path that does not exist yet. It is renamed to the user's path after the exporter returns."""
    dtype: str | None = None
    merge: bool = False


_FRAMEWORKS = "distroml.runtime.training.frameworks"
EXPORTERS: Final = {
    "huggingface": Exporter(f"{_FRAMEWORKS}.huggingface.export", (FOLDER,), ("dtype", "merge")),
    "jax": Exporter(f"{_FRAMEWORKS}.jax.export", (FOLDER,)),
    "tensorflow": Exporter(f"{_FRAMEWORKS}.tensorflow.export", (".keras",), needs_optimizer=True),
}
