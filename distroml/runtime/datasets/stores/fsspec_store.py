"""Dataset stores on Google Cloud Storage and Azure, using the same libraries and credentials as checkpoints."""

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
"""The HTTP statuses on which a range read falls back to gcsfs: a gRPC-only zonal bucket, or a start past the end."""

_log = logging.getLogger(__name__)


class FsspecDataStore(ObjectDataStore):
    """A dataset store accessed through gcsfs or adlfs, with their timeouts and retries.

    Args:
        connect: creates the fsspec file system in each process. By default, the URL's scheme selects it.
    """

    def __init__(self, place: StoreUrl, connect: Callable[[], Any] | None = None) -> None:
        self._connect = connect or partial(connected, place)
        self._fsspec = FsspecBucket(place.place, self._connected, checks_empty_listings=True)
        self._has_credentials = True
        super().__init__(place, self._fsspec, data_url(place))

    def _read(self, key: str, offset: int, length: int) -> Range | None:
        """Read a byte range. On Google Cloud, try a single GET first, since gcsfs also lists to look up the size."""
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
        # The message from gcsfs recommends a gcsfs argument, which does not apply here.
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
