"""Opens the store that a dataset's URL names. A backend is imported only when it is used."""

from __future__ import annotations

import os

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.runtime.datasets.stores.interface import DataStore
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.spec.store_urls import HUB, StoreSettings, StoreUrl, parse_data_url


def place_of(url: str | os.PathLike[str]) -> StoreUrl:
    """Parse a URL or local path into an absolute ``StoreUrl``. Raise ``InvalidDataset`` if it is neither."""
    text = os.fspath(url)
    if text and "://" not in text:
        text = os.path.abspath(os.path.expanduser(text))
    try:
        return parse_data_url(text, "The place of a dataset")
    except InvalidSpec as error:
        raise InvalidDataset(error.detail) from None


def at_commit(url: str) -> str:
    """Pin a Hub URL to its current commit, and return other URLs unchanged. Raises the errors of a ``DataStore``."""
    place = place_of(url)
    if place.scheme != HUB:
        return url
    from distroml.runtime.datasets.stores.hub.store import HubStore

    return HubStore(place).at_commit()


def open_store(
    url: str | os.PathLike[str], settings: StoreSettings | None = None, *, node: str = ""
) -> DataStore:
    """Open the store at a path or URL, which may name a single file, without sending any request.

    Args:
        node: the name of the node that this process runs on, for error messages.
    """
    place = place_of(url)
    if place.scheme == "file":
        return LocalStore(place.place, node)
    if place.scheme == HUB:
        from distroml.runtime.datasets.stores.hub.store import HubStore

        return HubStore(place)
    if place.scheme == "s3":
        try:
            from distroml.runtime.datasets.stores.s3.store import S3DataStore
        except ImportError:
            raise InvalidDataset(
                "s3:// needs the package aiobotocore wherever it is read: pip install '.[s3]' in DistroML's repository."
            ) from None
        return S3DataStore(place, settings or StoreSettings())
    from distroml.runtime.datasets.stores.fsspec_store import FsspecDataStore

    return FsspecDataStore(place)
