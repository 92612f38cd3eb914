"""A read-only dataset store for Hugging Face Hub repositories.

The Hub redirects file requests, for large files to a signed URL on another host. That URL is cached until it fails, so
each range takes one request, and only a file's first request counts against the Hub's rate limit.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from typing import Annotated, Final, TypeVar
from urllib.parse import quote

from msgspec import Meta, Struct
from msgspec.structs import replace
from yarl import URL

from distroml.common.decoders import decode_json
from distroml.common.lru import Recent
from distroml.common.single_flight import SingleFlight
from distroml.errors import UNDECODABLE, DataAway, InvalidDataset
from distroml.runtime.datasets.stores import names
from distroml.runtime.datasets.stores.bucket import BucketStore
from distroml.runtime.datasets.stores.hub import responses
from distroml.runtime.datasets.stores.hub.client import HubClient, RateLimited
from distroml.runtime.datasets.stores.hub.responses import Response
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.storage.stores import ranges
from distroml.spec.store_urls import StoreUrl, data_url

KEPT_ADDRESSES_BYTES = 2**22
"""The size limit of the cache of signed URLs, each about 1 KiB."""

_DEFAULT_BRANCH: Final = "main"
_COMMIT: Final = r"\A[0-9a-f]{40}\Z"
_NO_ENTRY: Final = "EntryNotFound"
_T = TypeVar("_T")


class _Revision(Struct, frozen=True):
    sha: Annotated[str, Meta(pattern=_COMMIT)]


class _Entry(Struct, frozen=True):
    type: str
    path: str
    size: Annotated[int, Meta(ge=0)] = 0
    oid: str = ""
    """The file's git blob id. For a large file, the blob contains the hash of the contents."""


class HubStore(BucketStore):
    """A read-only store for the files of a Hub repository. Creating it sends no request."""

    def __init__(self, place: StoreUrl) -> None:
        super().__init__(place)
        self._place, self._client = place, HubClient()
        self._revision = quote(place.revision or _DEFAULT_BRANCH, safe="")
        self._lock, self._flights = threading.Lock(), SingleFlight()
        self._addresses = Recent[str, URL](KEPT_ADDRESSES_BYTES)

    def at_commit(self) -> str:
        """Return this store's URL with the revision resolved to its current commit."""
        if re.match(_COMMIT, self._place.revision):
            return self.url
        response = self._client.follow("GET", self._api("revision", "?expand=sha"))
        return data_url(replace(self._place, revision=self._decoded(response, _Revision).sha))

    def read(self, name: str, offset: int, length: int) -> Range:
        key = self._key_to_read(name)
        if length > 0 and (result := self._range(name, key, offset, length)):
            return result
        if (file := self._object(key)) is None:
            raise names.missing(name, self.url)
        return Range(b"", file.size_bytes)

    def write(self, name: str, data: bytes) -> None:
        raise InvalidDataset(f"{self.url} is read-only.")

    # --- listing ---

    def _below(self, prefix: str) -> Iterator[Listed]:
        folder = quote(prefix.rstrip("/"), safe="")
        url = self._api("tree", f"{'/' if folder else ''}{folder}?recursive=true&expand=false")
        response = self._client.follow("GET", url)
        if response.code == _NO_ENTRY:
            return
        while True:
            yield from (file for file in self._files(response) if file.name.startswith(prefix))
            if (following := response.next_page) is None:
                return
            if following == response.url:
                raise InvalidDataset(
                    f"{self._client.endpoint} repeats the same page when listing {self.url}."
                )
            response = self._later_page(following)

    def _later_page(self, url: URL) -> Response:
        """Fetch a later page of a listing, waiting out a rate limit once.

        A listing with more pages than the rate limit allows would never finish if it restarted each time.
        """
        try:
            return self._client.follow("GET", url)
        except RateLimited as limited:
            time.sleep(limited.wait_s)
        return self._client.follow("GET", url)

    def _object(self, key: str) -> Listed | None:
        response = self._client.follow("POST", self._api("paths-info"), form={"paths": key})
        return next((file for file in self._files(response) if file.name == key), None)

    def _files(self, response: Response) -> Iterator[Listed]:
        entries = self._decoded(response, tuple[_Entry, ...])
        return (
            Listed(entry.path, entry.size, entry.oid) for entry in entries if entry.type == "file"
        )

    def _decoded(self, response: Response, kind: type[_T]) -> _T:
        if response.status != 200:
            raise self._refused("list", response)
        try:
            return decode_json(response.body, type=kind)
        except UNDECODABLE:
            raise InvalidDataset(
                f"Cannot list {self.url}: {self._client.endpoint} does not respond like a Hugging Face hub. Check HF_ENDPOINT."
            ) from None

    def _api(self, what: str, rest: str = "") -> URL:
        return self._at(f"api/{self._bucket}/{what}/{self._revision}{rest}")

    def _at(self, path: str) -> URL:
        return URL(f"{str(self._client.endpoint).rstrip('/')}/{path}", encoded=True)

    # --- ranges ---

    def _range(self, name: str, key: str, offset: int, length: int) -> Range | None:
        """Read a byte range of a file, or return None if it starts at or past the end."""
        headers = {"Range": ranges.wanted(offset, length)}
        for _ in range(2):  # a cached URL may have expired
            address = self._address(name, key)
            try:
                response = self._client.follow("GET", address, headers=headers, size_bytes=length)
            except RateLimited:
                raise
            except DataAway:
                self._keep(key, None)  # the hub may know a better host by now
                raise
            if response.status in (200, 206, 416):
                self._keep(key, response.url)
                return (
                    None
                    if response.status == 416
                    else self._range_in(name, response, offset, length)
                )
            self._keep(key, None)
        self._check(name, response)
        raise DataAway(f"Cannot read {name!r} in {self.url}: HTTP {response.status}.")

    def _address(self, name: str, key: str) -> URL:
        def found() -> bytes:
            with self._lock:
                address = self._addresses.get(key)
            if address is None:
                # Send no Range header, since the signed URL might be valid only for that range.
                resolve_url = self._at(f"{self._bucket}/resolve/{self._revision}/{quote(key)}")
                response = self._client.request("HEAD", resolve_url)
                self._check(name, response)
                self._keep(key, address := response.location or resolve_url)
            return str(address).encode()

        return URL(self._flights.share(key, found).decode(), encoded=True)

    def _keep(self, key: str, address: URL | None) -> None:
        with self._lock:
            if address is None:
                self._addresses.pop(key)
            else:
                self._addresses.put(key, address, len(key) + len(str(address)))

    def _range_in(self, name: str, response: Response, offset: int, length: int) -> Range:
        if response.status == 200:  # small files may come whole
            return Range(response.body[offset : offset + length], len(response.body))
        sizes = ranges.announced(response.headers, offset, length)
        if sizes is None or sizes[0] != len(response.body):
            raise DataAway(
                f"{response.url.origin()} returned a different range of {name!r} than was requested."
            )
        return Range(response.body, sizes[1])

    def _check(self, name: str, response: Response) -> None:
        if response.code == _NO_ENTRY:
            raise names.missing(name, self.url)
        if response.status >= 400:
            raise self._refused(f"read {name!r} in", response)

    def _refused(self, action: str, response: Response) -> InvalidDataset:
        if self._client.is_hub(response.url):
            why = responses.refusal(response, self._client.token())
        else:
            why = f"it redirects to {response.url.origin()}, which refused (HTTP {response.status})"
        return InvalidDataset(f"Cannot {action} {self.url} at {self._client.endpoint}: {why}.")
