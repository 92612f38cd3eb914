"""Files of given bytes, indexed and read back."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.index import Index
from tests.runtime.datasets.indexed import index_of, samples_of

Files = dict[str, bytes | str]


class Read(NamedTuple):
    index: Index
    samples: list[Sample]

    def column(self, name: str) -> list[Any]:
        return [sample[name] for sample in self.samples]

    @property
    def warnings(self) -> str:
        return "\n".join(self.index.summary.warnings)

    @property
    def left_out(self) -> list[tuple[str, int]]:
        return [(finding.file, finding.line) for finding in self.index.summary.findings]


def write(directory: Path, files: Files) -> Path:
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data.encode() if isinstance(data, str) else data)
    return directory


def read(files: Files, **parsing: Any) -> Read:
    with tempfile.TemporaryDirectory() as name:
        directory = write(Path(name), files)
        index = index_of(directory, **parsing)
        return Read(index, samples_of(directory, index))


def refusal(files: Files, **parsing: Any) -> str:
    with pytest.raises(InvalidDataset) as caught:
        read(files, **parsing)
    return caught.value.detail


def numbered(first: int, count: int = 1) -> bytes:
    """JSON Lines whose field ``n`` counts up."""
    return b"".join(b'{"n": %d}\n' % number for number in range(first, first + count))
