"""Google Cloud Storage and Azure Blob Storage as stores of datasets, with the libraries and credentials of checkpoints."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from distroml.errors import DataAway, DistroMLError, InvalidDataset, StoreError
from distroml.runtime.datasets.stores import access, names, ranges
from distroml.runtime.datasets.stores.bucket import BucketStore
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.storage.stores.fsspec_store import connected
from distroml.runtime.storage.stores.redaction import redacted
from distroml.spec.store_urls import StoreUrl

_DENYING_STATUSES = (401, 403)
_DENYING_CLASSES = ("ClientAuthenticationError", "DefaultCredentialsError")
_NOT_AS_A_RANGE = (400, 416)
"""Zonal buckets are read by gRPC alone, and no range begins behind the end."""

_log = logging.getLogger(__name__)


class FsspecDataStore(BucketStore):
    """Timeouts and retries are those of gcsfs and adlfs.

    Args:
        connect: makes the file system, in each process that uses it; None: the one of the URL's scheme.
    """

    def __init__(self, place: StoreUrl, connect: Callable[[], Any] | None = None) -> None:
        super().__init__(place)
        self._url = place
        self._connect = connect or partial(connected, place)
        self._lock = threading.Lock()
        self._opened: dict[int, Any] = {}
        """The file system, by the process that made it."""

    def read(self, name: str, offset: int, length: int) -> Range:
        key = self._key_to_read(name)
        if (
            self._url.scheme == "gs"
            and length > 0
            and (found := self._of_google(name, key, offset, length))
        ):
            return found
        file = self._object(key)  # fsspec does not pass on what a range's answer says of its size
        if file is None:
            raise names.missing(name, self.url)
        file_bytes = file.size_bytes
        end = min(file_bytes, offset + length)
        if offset >= end:
            return Range(b"", file_bytes)
        with self._using(f"read {name!r} in") as files:
            data = files.cat_file(f"{self._bucket}/{key}", start=offset, end=end)
        if len(data) != end - offset:
            raise DataAway(f"{self.url} gave {len(data)} of {end - offset} bytes of {name!r}.")
        return Range(data, file_bytes)

    def write(self, name: str, data: bytes) -> None:
        with self._using(f"write {name!r} to") as files:
            files.pipe_file(f"{self._bucket}/{self._key_of(name)}", data)

    def _of_google(self, name: str, key: str, offset: int, length: int) -> Range | None:
        """A range in one request: gcsfs sends a listing beside each question for a size. None: it has to be asked."""
        with self._using(f"read {name!r} in") as files:
            address, wanted = files.url(f"{self._bucket}/{key}"), ranges.wanted(offset, length)
            try:
                headers, data = files.call("GET", address, headers={"Range": wanted})
            except FileNotFoundError:
                raise names.missing(name, self.url) from None
            except Exception as error:
                if isinstance(error, ValueError) or _status_of(error) in _NOT_AS_A_RANGE:
                    return None
                raise
        sizes = ranges.announced(headers, offset, length)
        return Range(data, sizes[1]) if sizes and sizes[0] == len(data) else None

    def _below(self, prefix: str) -> Iterator[Listed]:
        with self._using("list") as files:
            try:
                found = files.find(f"{self._bucket}/{prefix}".rstrip("/"), detail=True)
            except FileNotFoundError:  # as gcsfs tells that there is no such bucket
                found = {}
            if not found and not files.exists(self._bucket):
                raise InvalidDataset(
                    f"Cannot list {self.url}: there is no {self._bucket!r}, or the credentials do not show it."
                )
        if not isinstance(found, dict):  # adlfs gives only the name if the path is that of a file
            return
        for path, about in found.items():
            # Implementations differ in whether a slash comes first.
            key = path.lstrip("/").removeprefix(f"{self._bucket}/")
            if about["type"] == "file" and key.startswith(prefix):
                yield _listed(key, about)

    def _object(self, key: str) -> Listed | None:
        with self._using("read") as files:
            try:
                about = files.info(f"{self._bucket}/{key}")
            except FileNotFoundError:
                return None
        return _listed(key, about) if about["type"] == "file" else None

    @contextmanager
    def _using(self, action: str) -> Iterator[Any]:
        try:
            yield self._files()
        except StoreError as error:
            raise InvalidDataset(error.detail) from None
        except DistroMLError:
            raise
        except Exception as error:  # each library has errors of its own
            said = f"Cannot {action} {self.url}: {type(error).__name__}: {redacted(str(error))}"
            if _wants_payment(error):  # gcsfs advises an argument of its own
                said = f"Cannot {action} {self.url}: its readers pay"
            if _wants_payment(error) or _is_denial(error):
                has_credentials = not _is_unsigned(self._opened.get(os.getpid()))
                advice = access.advice(self._url, has_credentials=has_credentials)
                raise InvalidDataset(f"{said.rstrip('.')}. {advice}") from None
            is_refusal = isinstance(error, ValueError) or _status_of(error) == 400
            raise (InvalidDataset if is_refusal else DataAway)(said) from None

    def _files(self) -> Any:
        if (pid := os.getpid()) not in self._opened:
            if self._opened:  # a fork, which may have copied the lock while it was held
                self._lock, self._opened = threading.Lock(), {}
            with self._lock:
                if pid not in self._opened:
                    self._opened[pid] = files = self._connect()
                    if _is_unsigned(files) and not self._url.options:
                        _log.warning(
                            "There are no credentials for %s, so it is read without. If it is public, add "
                            "anonymous=true to its URL.",
                            self.url,
                        )
        return self._opened[pid]


def _listed(key: str, about: dict[str, Any]) -> Listed:
    # Google's ETag also changes with an object's metadata; its generation only with the contents.
    stamp = about.get("generation") or about.get("etag") or ""
    return Listed(key, int(about["size"]), str(stamp).strip('"'))


def _is_unsigned(files: Any) -> bool:
    """Where gcsfs finds no credentials, it goes on without."""
    return getattr(getattr(files, "credentials", None), "method", None) == "anon"


def _status_of(error: Exception) -> object:
    return getattr(error, "status_code", None) or getattr(error, "code", None)


def _wants_payment(error: Exception) -> bool:
    return "requester pays" in str(error)


def _is_denial(error: Exception) -> bool:
    return (
        isinstance(error, PermissionError)
        or _status_of(error) in _DENYING_STATUSES
        or type(error).__name__ in _DENYING_CLASSES
        or getattr(error, "error_code", None) == "PublicAccessNotPermitted"  # Azure's HTTP 409
        or str(error).startswith("Forbidden")  # as gcsfs tells of HTTP 403
    )
