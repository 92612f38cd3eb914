"""Sorting and pagination of runs, with sort orders such as ``-metrics.accuracy, params.lr``.

In either direction, numbers come first, then strings, then NaN, then runs without the field. Ties are broken newest
first. A cursor is the sort key of a page's last run, so adding or removing runs does not shift later pages.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from operator import itemgetter

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE, InvalidRequest
from distroml.http.experiments.fields import Field, Run
from distroml.http.experiments.params import Value, typed
from distroml.http.experiments.scanner import Scanner
from distroml.http.handling.job_pages import decode_cursor, encode_cursor
from distroml.model import Job

MAX_FIELDS = 8
MAX_TEXT_BYTES = 256
"""The length of the string prefix that is used for sorting. This bounds the size of a cursor."""

_NUMBER, _TEXT, _NAN, _MISSING = range(4)
_INVERTED = bytes(reversed(range(256)))

_Part = tuple[int, float, bytes]
_Key = tuple[_Part, ...]


class Order(Struct, frozen=True):
    """One field to sort by."""

    field: Field
    descending: bool


def parse_sort(text: str) -> list[Order]:
    """Parse a sort order. Raises InvalidRequest with the position of a syntax error."""
    scanner = Scanner(text, "sort")
    orders = [] if scanner.ended else [_order(scanner)]
    while not scanner.ended:
        scanner.expect(",", "'asc', 'desc', a comma or the end")
        if len(orders) == MAX_FIELDS:
            raise scanner.error(f"sort by at most {MAX_FIELDS} fields")
        orders.append(_order(scanner))
    return orders


def _order(scanner: Scanner) -> Order:
    if scanner.take("-"):
        return Order(scanner.field(), descending=True)
    field = scanner.field()
    return Order(field, descending=(scanner.take(r"(asc|desc)\b") or "").lower() == "desc")


class Page:
    """Selects one sorted page from a stream of runs, in bounded memory.

    The page starts ``offset`` runs after ``cursor`` and has up to ``limit`` runs. At most ``2 * (offset + limit)`` runs
    are retained.

    Raises:
        InvalidRequest: the cursor was not issued for this sort order.
    """

    def __init__(
        self, orders: Sequence[Order], limit: int, cursor: str | None, offset: int = 0
    ) -> None:
        self._orders, self._limit, self._offset = orders, offset + limit, offset
        self._fingerprint = zlib.crc32(msgspec.msgpack.encode(orders))
        self._after = () if cursor is None else self._key_in(cursor)
        self._first: list[tuple[_Key, Job]] = []
        self._last: _Key | None = None
        """The sort key of the last retained run, or None until some run has been discarded."""
        self.total = 0
        """The number of runs on all pages."""

    def add(self, run: Run) -> None:
        """Count a run, and keep it while it may be on this page."""
        self.total += 1
        parts = [sort_key_of(run.get(order.field), order.descending) for order in self._orders]
        key = (*parts, (_NUMBER, -run.job.submit_index, b""))
        if key > self._after and (self._last is None or key < self._last):
            self._first.append((key, run.job))
            if len(self._first) > 2 * self._limit:
                self._trim()

    def finish(self) -> tuple[list[Job], str | None]:
        """Return the page's jobs in order, and the cursor of the next page if there is one."""
        self._trim()
        jobs = [job for _, job in self._first[self._offset :]]
        if self._last is None:
            return jobs, None
        return jobs, encode_cursor(msgspec.msgpack.encode((self._fingerprint, self._first[-1][0])))

    def _trim(self) -> None:
        self._first.sort(key=itemgetter(0))
        if len(self._first) > self._limit:
            del self._first[self._limit :]
            self._last = self._first[-1][0]

    def _key_in(self, cursor: str) -> _Key:
        try:
            fingerprint, key = decode_msgpack(decode_cursor(cursor), type=tuple[int, _Key])
            if fingerprint == self._fingerprint:
                return key
        except UNDECODABLE:
            pass
        raise InvalidRequest(
            "The cursor is not a next_cursor that this API returned for this sort.", field="cursor"
        )


def sort_key_of(held: Value | None, descending: bool) -> _Part:
    """Return the sort key of a field value."""
    value = typed(held) if isinstance(held, str) else held  # sort numeric tags as numbers
    if value is None:
        return _MISSING, 0.0, b""
    if isinstance(value, str):
        text = value.encode()[:MAX_TEXT_BYTES] + b"\0"
        return _TEXT, 0.0, text.translate(_INVERTED) if descending else text
    if math.isnan(value):
        return _NAN, 0.0, b""
    return _NUMBER, -float(value) if descending else float(value), b""
