"""What the stores in buckets have in common: how the names of files and the keys of objects correspond."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.stores import names
from distroml.runtime.datasets.stores.interface import Listed
from distroml.spec.store_urls import StoreUrl, data_url


class BucketStore(ABC):
    """The objects below a prefix; where there are none, the one object that has the prefix as its key."""

    def __init__(self, place: StoreUrl) -> None:
        self.url = data_url(place)
        self._bucket, self._prefix = place.place, place.prefix
        self._folder = f"{place.prefix}/" if place.prefix else ""
        self._base = place.prefix.rpartition("/")[2]
        self._is_one_file: bool | None = None

    def list(self) -> Iterator[Listed]:
        is_empty = True
        for found in self._below(self._folder):
            if names.is_listed(name := found.name.removeprefix(self._folder)):
                is_empty = False
                yield found._replace(name=name)
        if is_empty and self._prefix and (only := self._object(self._prefix)) is not None:
            yield only._replace(name=self._base)
        elif is_empty and "*" in self._base:
            advice = names.as_pattern(self._prefix)
            raise InvalidDataset(f"There are no files in {self.url}. {advice}")

    def _key_to_read(self, name: str) -> str:
        below = self._key_of(name)
        if name != self._base:
            return below
        if self._is_one_file is None and self._object(below) is not None:
            self._is_one_file = False
        if self._is_one_file is None and self._object(self._prefix) is not None:
            self._is_one_file = True
        return self._prefix if self._is_one_file else below

    def _key_of(self, name: str) -> str:
        return self._folder + names.checked(name, self.url)

    @abstractmethod
    def _below(self, prefix: str) -> Iterator[Listed]:
        """Objects, with their keys as names."""

    @abstractmethod
    def _object(self, key: str) -> Listed | None:
        """None if there is no such object."""
