"""Serves registered datasets to a replay in place of a node, reading their stores with the user's credentials."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from distroml.errors import NotFound, PermissionDenied
from distroml.model.datasets.dataset import DatasetVersion
from distroml.runtime.control.replay_order import Order
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.server.listener import Body, Replies
from distroml.runtime.datasets.cache.server.permissions import span_in
from distroml.runtime.datasets.index import Index, decode_stream
from distroml.runtime.datasets.reading.opening import own_supply
from distroml.runtime.datasets.stores.opening import place_of
from distroml.spec.store_urls import data_url


class OwnDatasets:
    def __init__(self, order: Order) -> None:
        self._order, inputs = order, order.inputs
        self.pinned = tuple(
            replace(pin, dataset=self._here(pin.dataset)) for pin in inputs.datasets
        )
        self._versions = {asked: self._here(version) for asked, version in inputs.opened.items()}
        known = [*self._versions.values(), *(pin.dataset for pin in self.pinned)]
        self._versions |= {version.reference: version for version in known}
        self._index, self._supply = cache(self._decoded), cache(own_supply)

    def handle(self, envelope: wire.Envelope, uid: int, body: Body) -> Replies:
        yield wire.Reply(), self._answer(envelope.question)

    def _answer(self, question: wire.Request) -> bytes:
        match question:
            case wire.Pinned():
                return msgspec.msgpack.encode(self.pinned)
            case wire.Lineage():
                return msgspec.msgpack.encode(self._order.inputs.lineage)
            case wire.PinOf():
                return msgspec.msgpack.encode(None)
            case wire.Resolve(reference):
                return msgspec.msgpack.encode(self._version(reference))
            case wire.IndexOf(reference):
                return self._index_file(reference).read_bytes()
            case wire.Fetch(reference, file, offset, digest):
                span = span_in(self._index(reference), file, offset, digest)
                return self._supply(self._version(reference).url).fetch(span)
        raise PermissionDenied("A replay only reads the datasets that its job has read.")

    def _here(self, version: DatasetVersion) -> DatasetVersion:
        place = self._order.places.get(version.reference)
        return version if place is None else replace(version, url=data_url(place_of(place)))

    def _version(self, reference: str) -> DatasetVersion:
        if reference not in self._versions:
            raise NotFound(
                f"The job has not read the dataset {reference!r}, or that was removed since."
            )
        return self._versions[reference]

    def _index_file(self, reference: str) -> Path:
        if reference not in self._order.indexes:
            raise NotFound(f"The dataset {reference} was removed, and a replay needs its index.")
        return Path(self._order.indexes[reference])

    def _decoded(self, reference: str) -> Index:
        path = self._index_file(reference)
        with path.open("rb") as file:
            return decode_stream(file.read, path.stat().st_size)
