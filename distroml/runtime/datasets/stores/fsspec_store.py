"""Google Cloud Storage and Azure Blob Storage as stores of datasets, with the libraries and credentials of checkpoints."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from distroml.errors import DataAway, DistroMLError, InvalidDataset
from distroml.runtime.datasets.stores import access
from distroml.runtime.datasets.stores.bucket import ObjectDataStore
from distroml.runtime.datasets.stores.interface import Range
from distroml.runtime.storage.stores import ranges
from distroml.runtime.storage.stores.fsspec_bucket import FsspecBucket, connected, status_of
from distroml.runtime.storage.stores.objects import Kind, Refused
from distroml.spec.store_urls import StoreUrl, data_url

_NOT_AS_A_RANGE = (400, 416)
"""Zonal buckets are read by gRPC alone, and no range starts past the end."""

_log = logging.getLogger(__name__)


class FsspecDataStore(ObjectDataStore):
    """Timeouts and retries are those of gcsfs and adlfs.

    Args:
        connect: makes the file system, in each process that uses it; None: the one of the URL's scheme.
    """

    def __init__(self, place: StoreUrl, connect: Callable[[], Any] | None = None) -> None:
        self._connect = connect or partial(connected, place)
        self._fsspec = FsspecBucket(place.place, self._connected, checks_empty_listings=True)
        self._has_credentials = True
        super().__init__(place, self._fsspec, data_url(place))

    def _read(self, key: str, offset: int, length: int) -> Range | None:
        """From Google in one request where possible: gcsfs sends a listing with each size lookup."""
        if self._url.scheme == "gs" and length > 0:
            with self._fsspec.using() as files:
                address, wanted = (
                    files.url(self._fsspec.path_of(key)),
                    ranges.wanted(offset, length),
                )
                try:
                    headers, data = files.call("GET", address, headers={"Range": wanted})
                except FileNotFoundError:
                    return None
                except Exception as error:
                    if not (isinstance(error, ValueError) or status_of(error) in _NOT_AS_A_RANGE):
                        raise
                else:
                    sizes = ranges.announced(headers, offset, length)
                    if sizes and sizes[0] == len(data):
                        return Range(data, sizes[1])
        return self._objects.read(key, offset, length)

    def _error(self, action: str, refused: Refused) -> DistroMLError:
        kind = refused.failure.kind
        # The text of gcsfs advises an argument of its own.
        why = "its readers pay" if kind is Kind.REQUESTER_PAYS else refused.failure.detail
        message = f"Cannot {action} {self.url}: {why.rstrip('.')}."
        if kind in (Kind.CREDENTIALS, Kind.REQUESTER_PAYS):
            advice = access.advice(self._url, has_credentials=self._has_credentials)
            return InvalidDataset(f"{message} {advice}")
        return (InvalidDataset if kind in (Kind.REFUSED, Kind.NO_BUCKET) else DataAway)(message)

    def _connected(self) -> Any:
        files = self._connect()
        # If gcsfs finds no credentials, it continues without any.
        method = getattr(getattr(files, "credentials", None), "method", None)
        self._has_credentials = method != "anon"
        if not self._has_credentials and not self._url.options:
            _log.warning(
                "There are no credentials for %s, so it is read anonymously. If it is public, add "
                "anonymous=true to its URL.",
                self.url,
            )
        return files
