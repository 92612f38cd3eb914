"""A repository of Hugging Face's hub as the store of a dataset. It can only be read.

The hub answers a request for a file with a redirect, for large files to a signed address on another host. That address is kept
until it fails, so a range is one request, and only the first of a file counts against the hub's rate limit.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from typing import Annotated, Final, TypeVar
from urllib.parse import quote

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace
from yarl import URL

from distroml.common.lru import Recent
from distroml.common.single_flight import SingleFlight
from distroml.errors import UNDECODABLE, DataAway, InvalidDataset
from distroml.runtime.datasets.stores import names
from distroml.runtime.datasets.stores.bucket import BucketStore
from distroml.runtime.datasets.stores.hub import responses
from distroml.runtime.datasets.stores.hub.client import HubClient, RateLimited
from distroml.runtime.datasets.stores.hub.responses import Answer
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.storage.stores import ranges
from distroml.spec.store_urls import StoreUrl, data_url

KEPT_ADDRESSES_BYTES = 2**22
"""A signed address has about a KiB."""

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
    """Of its blob in git. That of a large file holds the hash of the contents."""


class HubStore(BucketStore):
    """Opening it sends no request."""

    def __init__(self, place: StoreUrl) -> None:
        super().__init__(place)
        self._place, self._client = place, HubClient()
        self._revision = quote(place.revision or _DEFAULT_BRANCH, safe="")
        self._lock, self._flights = threading.Lock(), SingleFlight()
        self._addresses = Recent[str, URL](KEPT_ADDRESSES_BYTES)

    def at_commit(self) -> str:
        """Its URL, with the commit that the revision means now."""
        if re.match(_COMMIT, self._place.revision):
            return self.url
        answer = self._client.follow("GET", self._api("revision", "?expand=sha"))
        return data_url(replace(self._place, revision=self._decoded(answer, _Revision).sha))

    def read(self, name: str, offset: int, length: int) -> Range:
        key = self._key_to_read(name)
        if length > 0 and (found := self._range(name, key, offset, length)):
            return found
        if (file := self._object(key)) is None:
            raise names.missing(name, self.url)
        return Range(b"", file.size_bytes)

    def write(self, name: str, data: bytes) -> None:
        raise InvalidDataset(f"{self.url} can only be read.")

    # --- listing ---

    def _below(self, prefix: str) -> Iterator[Listed]:
        folder = quote(prefix.rstrip("/"), safe="")
        url = self._api("tree", f"{'/' if folder else ''}{folder}?recursive=true&expand=false")
        answer = self._client.follow("GET", url)
        if answer.code == _NO_ENTRY:
            return
        while True:
            yield from (one for one in self._files(answer) if one.name.startswith(prefix))
            if (following := answer.next_page) is None:
                return
            if following == answer.url:
                raise InvalidDataset(f"{self._client.endpoint} lists {self.url} without end.")
            answer = self._later_page(following)

    def _later_page(self, url: URL) -> Answer:
        """A listing that began again after each rate limit would never end if it had more pages than that allows."""
        try:
            return self._client.follow("GET", url)
        except RateLimited as limited:
            time.sleep(limited.wait_s)
        return self._client.follow("GET", url)

    def _object(self, key: str) -> Listed | None:
        answer = self._client.follow("POST", self._api("paths-info"), form={"paths": key})
        return next((one for one in self._files(answer) if one.name == key), None)

    def _files(self, answer: Answer) -> Iterator[Listed]:
        entries = self._decoded(answer, tuple[_Entry, ...])
        return (Listed(one.path, one.size, one.oid) for one in entries if one.type == "file")

    def _decoded(self, answer: Answer, kind: type[_T]) -> _T:
        if answer.status != 200:
            raise self._refused("list", answer)
        try:
            return msgspec.json.decode(answer.body, type=kind)
        except UNDECODABLE:
            raise InvalidDataset(
                f"Cannot list {self.url}: {self._client.endpoint} does not answer as a hub does. Look at HF_ENDPOINT."
            ) from None

    def _api(self, what: str, rest: str = "") -> URL:
        return self._at(f"api/{self._bucket}/{what}/{self._revision}{rest}")

    def _at(self, path: str) -> URL:
        return URL(f"{str(self._client.endpoint).rstrip('/')}/{path}", encoded=True)

    # --- ranges ---

    def _range(self, name: str, key: str, offset: int, length: int) -> Range | None:
        """None if it begins at or behind the end."""
        headers = {"Range": ranges.wanted(offset, length)}
        for _ in range(2):  # an address that was kept may have expired
            address = self._address(name, key)
            try:
                answer = self._client.follow("GET", address, headers=headers, size_bytes=length)
            except RateLimited:
                raise
            except DataAway:
                self._keep(key, None)  # the hub may know a better host by now
                raise
            if answer.status in (200, 206, 416):
                self._keep(key, answer.url)
                return None if answer.status == 416 else self._taken(name, answer, offset, length)
            self._keep(key, None)
        self._check(name, answer)
        raise DataAway(f"Cannot read {name!r} in {self.url}: HTTP {answer.status}.")

    def _address(self, name: str, key: str) -> URL:
        def found() -> bytes:
            with self._lock:
                address = self._addresses.get(key)
            if address is None:
                # Without a range, to which the signature might be bound.
                asked = self._at(f"{self._bucket}/resolve/{self._revision}/{quote(key)}")
                answer = self._client.ask("HEAD", asked)
                self._check(name, answer)
                self._keep(key, address := answer.location or asked)
            return str(address).encode()

        return URL(self._flights.share(key, found).decode(), encoded=True)

    def _keep(self, key: str, address: URL | None) -> None:
        with self._lock:
            if address is None:
                self._addresses.pop(key)
            else:
                self._addresses.put(key, address, len(key) + len(str(address)))

    def _taken(self, name: str, answer: Answer, offset: int, length: int) -> Range:
        if answer.status == 200:  # small files may come whole
            return Range(answer.body[offset : offset + length], len(answer.body))
        sizes = ranges.announced(answer.headers, offset, length)
        if sizes is None or sizes[0] != len(answer.body):
            raise DataAway(
                f"{answer.url.origin()} gave another range of {name!r} than was asked for."
            )
        return Range(answer.body, sizes[1])

    def _check(self, name: str, answer: Answer) -> None:
        if answer.code == _NO_ENTRY:
            raise names.missing(name, self.url)
        if answer.status >= 400:
            raise self._refused(f"read {name!r} in", answer)

    def _refused(self, action: str, answer: Answer) -> InvalidDataset:
        if self._client.is_hub(answer.url):
            why = responses.refusal(answer, self._client.token())
        else:
            why = f"it redirects to {answer.url.origin()}, which refused (HTTP {answer.status})"
        return InvalidDataset(f"Cannot {action} {self.url} at {self._client.endpoint}: {why}.")
