"""A directory as the store of a dataset."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from distroml.errors import DatasetChanged
from distroml.runtime.datasets.stores.interface import Listed, Range


class LocalStore:
    def __init__(self, directory: str | Path) -> None:
        self._root = Path(directory).absolute()
        self.url = f"file://{self._root}"

    def list(self) -> Iterator[Listed]:
        for folder, folders, names in os.walk(self._root):
            folders[:] = [name for name in folders if not name.startswith(".")]
            for path in (Path(folder, name) for name in names if not name.startswith(".")):
                yield Listed(path.relative_to(self._root).as_posix(), path.stat().st_size)

    def read(self, name: str, offset: int, length: int) -> Range:
        try:
            with open(self._root / name, "rb") as file:
                size_bytes = os.fstat(file.fileno()).st_size
                file.seek(offset)
                return Range(file.read(length), size_bytes)
        except FileNotFoundError:
            raise DatasetChanged(f"{self.url} has no file {name!r}.") from None

    def write(self, name: str, data: bytes) -> None:
        path = self._root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
