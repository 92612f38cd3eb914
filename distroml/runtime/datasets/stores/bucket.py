"""Datasets in buckets: how file names map to object keys, and which errors a failed request raises."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager

from distroml.errors import DistroMLError, InvalidDataset, StoreError
from distroml.runtime.datasets.stores import names
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.storage.stores.objects import ObjectStore, Refused
from distroml.spec.store_urls import StoreUrl, data_url


class BucketStore(ABC):
    """The base class of stores that hold the objects under a prefix or, failing that, the one object with that key."""

    def __init__(self, place: StoreUrl) -> None:
        self.url = data_url(place)
        self._bucket, self._prefix = place.place, place.prefix
        self._folder = f"{place.prefix}/" if place.prefix else ""
        self._base = place.prefix.rpartition("/")[2]
        self._is_one_file: bool | None = None

    def list(self) -> Iterator[Listed]:
        is_empty = True
        for entry in self._below(self._folder):
            if names.is_listed(name := entry.name.removeprefix(self._folder)):
                is_empty = False
                yield entry._replace(name=name)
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
        """Yield the objects under ``prefix``, named by their full keys."""

    @abstractmethod
    def _object(self, key: str) -> Listed | None:
        """Return the listing entry of the object ``key``, or None if it does not exist."""


class ObjectDataStore(BucketStore):
    """A dataset store backed by an ``ObjectStore``. Creating it sends no request.

    Args:
        name: the store's name in error messages.
    """

    def __init__(self, place: StoreUrl, objects: ObjectStore, name: str) -> None:
        super().__init__(place)
        self._url, self._objects, self._name = place, objects, name

    def read(self, name: str, offset: int, length: int) -> Range:
        key = self._key_to_read(name)
        with self._errors(f"read {name!r} in"):
            result = self._read(key, offset, length)
        if result is None:
            raise names.missing(name, self._name)
        return result

    def write(self, name: str, data: bytes) -> None:
        with self._errors(f"write {name!r} to"):
            self._objects.put(self._key_of(name), data)

    def _below(self, prefix: str) -> Iterator[Listed]:
        with self._errors("list"):
            yield from self._objects.list(prefix)

    def _object(self, key: str) -> Listed | None:
        with self._errors("list"):
            return self._objects.stat(key)

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except StoreError as error:
            raise InvalidDataset(error.detail) from None
        except Refused as refused:
            raise self._error(action, refused) from None

    @abstractmethod
    def _read(self, key: str, offset: int, length: int) -> Range | None:
        """Read a byte range of an object by the backend's fastest path, or return None if it does not exist."""

    @abstractmethod
    def _error(self, action: str, refused: Refused) -> DistroMLError:
        """Convert a failed request to ``DataAway`` if a retry may succeed, and otherwise to ``InvalidDataset``."""
