"""What a snapshot holds of the start that has taken it: the user's code, and the settings and inputs."""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state.edits import credentials
from distroml.runtime.script.inside.state.edits.settings import Path, Settings, key_of, noted
from distroml.runtime.script.inside.state.edits.starts import Start
from distroml.security.secret_values import MASKED

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.sources import Sources

Models = list[tuple[str, int]]
"""The name of each model, with a checksum of its parameters' names."""


class Version(NamedTuple):
    """One rank's script, as a snapshot holds it."""

    files: dict[str, tuple[int, bytes, bool]]
    """The checksum of each file, its text without secrets if it is code, and whether it is."""
    script: str
    arguments: list[str]
    written: list[str]
    """The files that the script has written, in any start."""
    fresh: list[str]
    """The files that were newer than the process."""
    rank_count: int
    settings: Settings
    models: Models
    inputs: tuple[Any, ...] = ()
    """``Start.stored``. A state of 0.5.0 has none, and its settings are by their whole paths."""

    @staticmethod
    def of(sources: Sources, start: Start, rank_count: int, modules: Mapping[str, nn.Module]) -> Version:  # fmt: skip
        files = sorted(sources.files.copy().items())
        return Version(
            {name: (file.checksum, credentials.withheld(file.text) * file.is_code, file.is_code) for name, file in files},
            sources.script,
            start.arguments,
            sorted(sources.written.copy()),
            [name for name, _ in files if sources.is_fresh(name)],
            rank_count,
            start.settings,
            models_of(modules),
            start.stored(),
        )  # fmt: skip

    @staticmethod
    def of_blobs(blobs: Sequence[Tensor]) -> Version:
        parts = (marshal.loads(zlib.decompress(blob.numpy().data)) for blob in blobs)
        return Version(*(field for part in parts for field in part))

    def blobs(self) -> list[Tensor]:
        """Return two blobs, of which the first is the same on ranks with the same files."""
        parts = (zlib.compress(marshal.dumps(fields, 2), 1) for fields in (self[:1], self[1:]))
        return [torch.frombuffer(bytearray(part), dtype=torch.uint8) for part in parts]

    @property
    def start(self) -> Start:
        values = self.settings
        if not self.inputs:
            values = {key_of(path): _masked(path, value) for path, value in values.items()}
        return Start.of_stored(values, self.arguments, self.inputs)


def code_digest() -> str:
    """Return a short digest of the user's files that this process has read."""
    if (sources := log.rank().sources) is None:
        return ""
    files = sorted(
        (name, source.checksum)
        for name, source in sources.files.items()
        if name not in sources.written and not sources.is_fresh(name)
    )
    return f"{zlib.crc32(repr(files).encode()):08x}"


def models_of(modules: Mapping[str, nn.Module]) -> Models:
    return [
        (name, zlib.crc32(" ".join(key for key, _ in module.named_parameters()).encode()))
        for name, module in modules.items()
    ]


def _masked(path: Path, value: Any) -> Any:
    """Return an old setting as the new one is noted if that has a secret, since the old secret is unknown."""
    return noted[path] if MASKED in str(noted.get(path)) else value
