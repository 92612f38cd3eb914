"""Decodes the requests of torch's ``TCPStore`` clients, and encodes the replies. Pure.

A request is one byte that names the query, followed by its arguments. Integers have 64 bits, in the host's byte order. Strings and
lists begin with their length. Torch lists the queries in ``torch/csrc/distributed/c10d/TCPStoreBackend.hpp``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

MAX_LENGTH: Final = 2**31
"""The limit for a string's bytes and a list's items."""
YES, NO = b"\0", b"\1"
"""The replies to a check, and to a wait that is over or was cancelled."""
GREETING: Final = struct.pack("=BI", 0, 0x3C85F7CE)
_INTEGER: Final = struct.Struct("=q")


class Query(IntEnum):
    """The request types of ``TCPStore``, numbered as in torch 2.2. Later releases have only added to them."""

    VALIDATE = 0
    SET = 1
    COMPARE_SET = 2
    GET = 3
    ADD = 4
    CHECK = 5
    WAIT = 6
    NUM_KEYS = 7
    DELETE_KEY = 8
    APPEND = 9
    MULTI_GET = 10
    MULTI_SET = 11
    CANCEL_WAIT = 12
    PING = 13
    QUEUE_PUSH = 14
    QUEUE_POP = 15
    QUEUE_LEN = 16
    LIST_KEYS = 17
    BARRIER = 18


Request = tuple[Query, list[Any]]


class UnknownQuery(ValueError):
    """A client of a newer torch has sent a query that is not in ``Query``."""


class _Incomplete(Exception):
    """The rest of the request has yet to arrive."""


class RequestReader:
    """An incremental parser of one client's requests."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        self._has_greeted: bool | None = None

    def feed(self, data: bytes) -> list[Request]:
        """Return the requests that ``data`` completes.

        Raises:
            UnknownQuery: the client is too new.
            ValueError: the sender is no client of a store.
        """
        self._buffer += data
        requests = []
        while self._buffer:
            self._position = 0
            try:
                requests.append(self._request())
            except _Incomplete:
                break
            del self._buffer[: self._position]
        return requests

    def _request(self) -> Request:
        if self._has_greeted is None:
            if len(self._buffer) < len(GREETING) and GREETING.startswith(self._buffer):
                raise _Incomplete
            self._has_greeted = self._buffer.startswith(GREETING)
        (number,) = self._take(1)
        if not self._has_greeted:
            return self._request_of_old_torch(number)
        if number not in _ARGUMENTS:
            raise UnknownQuery(f"query {number}")
        return Query(number), [read(self) for read in _ARGUMENTS[number]]

    def _request_of_old_torch(self, number: int) -> Request:
        """Read a request of torch 1.9 to 2.1, which lack ``VALIDATE`` and so count from ``SET``."""
        query = Query(number + 1)
        if query > Query.CANCEL_WAIT:
            raise ValueError(f"{query.name} without a greeting")
        if query is not Query.APPEND:
            return query, [read(self) for read in _ARGUMENTS[query]]
        # Before 2.1 this number deletes, and the client then waits. 2.1 sends the value in the same write.
        key = self.string()
        if self._position == len(self._buffer):
            return Query.DELETE_KEY, [key]
        return query, [key, self.string()]

    def nonce(self) -> bytes:
        return self._take(4)

    def integer(self) -> int:
        return int(_INTEGER.unpack(self._take(_INTEGER.size))[0])

    def string(self) -> bytes:
        return self._take(self._length())

    def strings(self) -> list[bytes]:
        return [self.string() for _ in range(self._length())]

    def pairs(self) -> list[tuple[bytes, bytes]]:
        return [(self.string(), self.string()) for _ in range(self._length())]

    def _length(self) -> int:
        length = self.integer()
        if not 0 <= length <= MAX_LENGTH:
            raise ValueError(f"a length of {length}")
        return length

    def _take(self, count: int) -> bytes:
        start, self._position = self._position, self._position + count
        if self._position > len(self._buffer):
            raise _Incomplete
        return bytes(self._buffer[start : self._position])


_STRING: Final = RequestReader.string
_ARGUMENTS: Final[dict[int, tuple[Callable[[RequestReader], object], ...]]] = {
    Query.VALIDATE: (RequestReader.nonce,),
    Query.SET: (_STRING, _STRING),
    Query.COMPARE_SET: (_STRING, _STRING, _STRING),
    Query.GET: (_STRING,),
    Query.ADD: (_STRING, RequestReader.integer),
    Query.CHECK: (RequestReader.strings,),
    Query.WAIT: (RequestReader.strings,),
    Query.NUM_KEYS: (),
    Query.DELETE_KEY: (_STRING,),
    Query.APPEND: (_STRING, _STRING),
    Query.MULTI_GET: (RequestReader.strings,),
    Query.MULTI_SET: (RequestReader.pairs,),
    Query.CANCEL_WAIT: (),
    Query.PING: (RequestReader.nonce,),
    Query.QUEUE_PUSH: (_STRING, _STRING),
    Query.QUEUE_POP: (_STRING,),
    Query.QUEUE_LEN: (_STRING,),
    Query.LIST_KEYS: (),
    Query.BARRIER: (_STRING, RequestReader.integer),
}


def integer(value: int) -> bytes:
    return _INTEGER.pack(value)


def string(value: bytes) -> bytes:
    return _INTEGER.pack(len(value)) + value
