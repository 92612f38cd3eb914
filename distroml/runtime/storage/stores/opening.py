"""Opens the store that a spec names. A backend is imported only when it is used."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path

from distroml.common.lru import put_newest
from distroml.errors import InvalidSpec, StoreError
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import CheckpointStore
from distroml.spec.store_urls import LOCAL, StoreSettings, StoreUrl, parse_store

__all__ = ["LOCAL", "Stores", "open_place", "preload"]

MAX_OPENED = 256
"""Limit on cached stores. They own no connections, so an evicted one can simply be reopened."""

_Open = Callable[[StoreUrl, StoreSettings], CheckpointStore]


class Stores:
    """A thread-safe cache of the checkpoint stores that one process has opened, keyed by name or URL.

    Args:
        local: directory of the store ``local`` on this node, or a store that replaces it.
        settings: this node's settings for stores, beyond their URLs.
    """

    def __init__(
        self, local: str | Path | CheckpointStore, settings: StoreSettings | None = None
    ) -> None:
        self._local = FileStore(local) if isinstance(local, str | Path) else local
        self._settings = settings or StoreSettings()
        self._lock = threading.Lock()
        self._opened: dict[str, CheckpointStore] = {}

    def of(self, name: str) -> CheckpointStore:
        """Return the store called ``name``, which is ``local`` or a URL. Sends no request.

        Raises:
            StoreError: the URL is invalid or has an unsupported scheme.
        """
        if name == LOCAL:
            return self._local
        with self._lock:
            if (store := self._opened.get(name)) is None:
                store = _open(name, self._settings)
                put_newest(self._opened, name, store, MAX_OPENED)
            return store


def open_place(place: str | Path) -> CheckpointStore:
    """Open the store at a URL or directory path. A missing directory is created on the first write."""
    return _open(str(place), StoreSettings()) if "://" in str(place) else FileStore(place)


def preload(name: str) -> None:
    """Import the S3 library if the store ``name`` needs it, so that forked workers inherit it.

    A worker would otherwise import it for its first checkpoint in a low-priority thread, which may take many seconds.
    Never raises: if the import fails, the worker reports that later.
    """
    with contextlib.suppress(Exception):
        if name != LOCAL and parse_store(name, "the store").scheme == "s3":
            from distroml.runtime.storage.stores.s3 import client as s3_client

            s3_client.library()


def _open(name: str, settings: StoreSettings) -> CheckpointStore:
    try:
        url = parse_store(name, "the store")
    except InvalidSpec as error:
        raise StoreError(error.detail) from None
    return _KINDS[url.scheme](url, settings)


def _file(url: StoreUrl, settings: StoreSettings) -> CheckpointStore:
    return FileStore(url.place, must_exist=True)


def _s3(url: StoreUrl, settings: StoreSettings) -> CheckpointStore:
    from distroml.runtime.storage.stores.s3.store import S3Store

    return S3Store(url, settings)


def _fsspec(url: StoreUrl, settings: StoreSettings) -> CheckpointStore:
    from distroml.runtime.storage.stores.fsspec_store import FsspecStore

    return FsspecStore(url)


_KINDS: dict[str, _Open] = {"file": _file, "s3": _s3, "gs": _fsspec, "az": _fsspec}
