"""A bucket of Google Cloud Storage or a container of Azure Blob Storage as an ``ObjectStore``; the only importer of fsspec.

Timeouts, retries and parallel transfers are those of gcsfs and adlfs.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from distroml.errors import DistroMLError, StoreError
from distroml.runtime.storage.stores.objects import Failure, Kind, Listed, Range, Refused
from distroml.runtime.storage.stores.redaction import redacted
from distroml.spec.store_urls import ANONYMOUS, REQUESTER_PAYS, StoreUrl

# scheme of the URL -> protocol of fsspec, extra that installs it, options that are not in the URL
_IMPLEMENTATIONS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "gs": ("gcs", "gcs", {}),
    "az": ("abfs", "azure", {"anon": False}),
}
AZURE_ENDPOINT = "https://{account}.blob.core.windows.net"

_DENYING_STATUSES = (401, 403)
_DENYING_CLASSES = ("ClientAuthenticationError", "DefaultCredentialsError")


class FsspecBucket:
    """An ``ObjectStore`` backed by an fsspec file system. Construction sends no request.

    Args:
        connect: creates the file system, once in each process that uses it.
        has_other_writers: clear the library's listing cache before each request.
        checks_empty_listings: check that the bucket exists whenever a listing finds nothing.
    """

    def __init__(
        self,
        name: str,
        connect: Callable[[], Any],
        *,
        has_other_writers: bool = False,
        checks_empty_listings: bool = False,
    ) -> None:
        self._name, self._connect = name, connect
        self._has_other_writers = has_other_writers
        self._checks_empty_listings = checks_empty_listings
        self._locks: dict[int, threading.Lock] = {}
        """One lock per process id, because a fork may inherit its parent's lock in the held state."""
        self._opened: tuple[int, Any] | None = None
        """The owning process's id, and the file system."""

    def list(self, prefix: str) -> Iterator[Listed]:
        with self.using() as files:
            try:
                entries = files.find(self.path_of(prefix).rstrip("/"), detail=True)
            except FileNotFoundError:  # how gcsfs reports a missing bucket
                entries = None
        if entries is None or (not entries and self._checks_empty_listings):
            self.check_exists()
        if not isinstance(entries, dict):  # adlfs gives only the name if the path is that of a file
            return
        root = self.path_of("").lstrip("/")  # implementations differ in whether a slash comes first
        for path, info in entries.items():
            key = path.lstrip("/").removeprefix(root)
            if info["type"] == "file" and key.startswith(prefix):
                yield _listed(key, info)

    def stat(self, key: str) -> Listed | None:
        with self.using() as files:
            try:
                info = files.info(self.path_of(key))
            except FileNotFoundError:
                return None
        return _listed(key, info) if info["type"] == "file" else None

    def read(self, key: str, offset: int, length: int | None, attempts: int = 1) -> Range | None:
        """Read a byte range of an object, or return None if the object does not exist.

        Args:
            length: the number of bytes; None reads to the end.
            attempts: how many times to try if the response is truncated.
        """
        file = self.stat(key)  # fsspec does not pass on the size in a range's response
        if file is None:
            return None
        end = file.size_bytes if length is None else min(file.size_bytes, offset + length)
        if offset >= end:
            return Range(b"", file.size_bytes)
        for _ in range(attempts):
            with self.using() as files:
                data = files.cat_file(self.path_of(key), start=offset, end=end)
            if len(data) == end - offset:
                return Range(data, file.size_bytes)
        detail = f"it returned {len(data)} of {end - offset} bytes"
        raise Refused(Failure(Kind.TRANSIENT, detail), attempts)

    def put(self, key: str, data: bytes) -> None:
        with self.using() as files:
            files.pipe_file(self.path_of(key), data)

    def check_exists(self) -> None:
        """Raise ``Refused`` if the bucket is missing, which the libraries report like a missing object."""
        with self.using() as files:
            exists = files.exists(self._name)
        if not exists:
            detail = f"there is no {self._name!r}, or the credentials cannot see it; create it, or correct the URL"
            raise Refused(Failure(Kind.NO_BUCKET, detail))

    def path_of(self, key: str) -> str:
        """Return the fsspec path of the object ``key``."""
        return f"{self._name}/{key}"

    @contextmanager
    def using(self) -> Iterator[Any]:
        """Yield this process's fsspec file system, converting library errors to ``Refused``."""
        try:
            files = self._files()
            if self._has_other_writers:
                files.invalidate_cache()
            yield files
        except DistroMLError:
            raise
        except Exception as error:  # each library has errors of its own
            detail = f"{type(error).__name__}: {redacted(str(error))}"
            raise Refused(Failure(_kind_of(error), detail)) from None

    def _files(self) -> Any:
        pid = os.getpid()
        with self._locks.setdefault(pid, threading.Lock()):
            if self._opened is None or self._opened[0] != pid:
                self._opened = (pid, self._connect())
            return self._opened[1]


def connected(url: StoreUrl) -> Any:
    """Create the fsspec file system for a URL. Raises ``StoreError`` if its package is not installed."""
    protocol, extra, options = _IMPLEMENTATIONS[url.scheme]
    options = options | _options_of(url)
    if (azure := logging.getLogger("azure")).level == logging.NOTSET:
        azure.setLevel(logging.WARNING)  # at INFO it logs each request and each response
    try:
        import fsspec

        return fsspec.filesystem(
            protocol, skip_instance_cache=True, use_listings_cache=False, **options
        )
    except ImportError:
        raise StoreError(
            f"{url.scheme}:// needs a package that is not installed on this node: "
            f"pip install '.[{extra}]' in DistroML's repository."
        ) from None


def _options_of(url: StoreUrl) -> dict[str, Any]:
    """Translate a URL's options into arguments for gcsfs or adlfs."""
    options: dict[str, Any] = {}
    if account := url.options.get("account"):
        options["account_name"] = account
    if project := url.options.get(REQUESTER_PAYS):
        options["requester_pays"] = project
    if ANONYMOUS in url.options and url.scheme == "gs":
        options["token"] = "anon"
    elif ANONYMOUS in url.options:
        # Despite anon, adlfs signs with any key in the environment, unless it is given a connection string.
        endpoint = AZURE_ENDPOINT.format(account=account)
        options |= {"anon": True, "connection_string": f"BlobEndpoint={endpoint}"}
    return options


def _listed(key: str, info: dict[str, Any]) -> Listed:
    # Google's ETag also changes with an object's metadata; its generation only with the contents.
    stamp = info.get("generation") or info.get("etag") or ""
    return Listed(key, int(info["size"]), str(stamp).strip('"'))


def _kind_of(error: Exception) -> Kind:
    if isinstance(error, FileNotFoundError):
        return Kind.MISSING
    if "requester pays" in str(error):
        return Kind.REQUESTER_PAYS
    if _is_denial(error):
        return Kind.CREDENTIALS
    return (
        Kind.REFUSED if isinstance(error, ValueError) or status_of(error) == 400 else Kind.TRANSIENT
    )


def status_of(error: Exception) -> object:
    """Return the HTTP status of a gcsfs or adlfs error, or None."""
    return getattr(error, "status_code", None) or getattr(error, "code", None)


def _is_denial(error: Exception) -> bool:
    return (
        isinstance(error, PermissionError)
        or status_of(error) in _DENYING_STATUSES
        or type(error).__name__ in _DENYING_CLASSES
        or getattr(error, "error_code", None) == "PublicAccessNotPermitted"  # Azure's HTTP 409
        or str(error).startswith("Forbidden")  # how gcsfs reports HTTP 403
    )
