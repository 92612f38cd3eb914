"""Real files on a disk, behind a supply that counts and can be made to fail."""

from __future__ import annotations

import threading

import pytest

from distroml.errors import DataAway
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.samples import write_dataset


class Watched(DirectSupply):
    def __init__(self, store):
        super().__init__(store)
        self.fetched, self.failures, self.is_away = [], 0, False
        self.changed = threading.Condition()

    def fetch(self, span):
        with self.changed:
            self.changed.notify_all()
            if self.is_away:
                self.failures += 1
                raise DataAway("The bucket answers 503.")
            self.fetched.append(span)
        return super().fetch(span)

    def until(self, condition, what):
        with self.changed:
            assert self.changed.wait_for(condition, 30), f"waited in vain for {what}"


@pytest.fixture
def member(tmp_path):
    """Writes and opens a dataset."""

    def opened(name="a", samples=1000, *, kind="jsonl", first=0, supply=Watched, **options):
        directory = write_dataset(kind, tmp_path / name, samples=samples, files=8, first=first)
        store = LocalStore(directory)
        index = build_index(store, Parsing(chunk_bytes=1024))
        return Member(f"{name}@1", index, supply(store), **options)

    return opened
