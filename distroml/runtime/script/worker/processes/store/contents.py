"""Holds the keys, queues and waiting clients of a store, and answers queries as torch's server does. It does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Protocol

from distroml.runtime.script.worker.processes.store.wire import (
    NO,
    YES,
    Query,
    Request,
    integer,
    string,
)


class Client(Protocol):
    def reply(self, data: bytes, /) -> None: ...


class Contents:
    """The state of a ``TCPStore``: its values, queues and waiting clients.

    Each query has a handler of the same name, which returns the reply if one is due immediately.
    """

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._queues: dict[bytes, deque[bytes]] = {}
        self._awaited: dict[Client, set[bytes]] = {}
        self._waiting: dict[bytes, dict[Client, None]] = {}
        """The clients that wait for each key, in the order of their arrival."""
        self._handlers: dict[Query, Callable[..., bytes | None]] = {
            query: getattr(self, f"_{query.name.lower()}") for query in Query
        }

    def answer(self, client: Client, request: Request) -> None:
        """Carry out a request, and reply to its client and to those whose wait it ends.

        Raises:
            ValueError: it adds to a value that is no number.
        """
        query, arguments = request
        if reply := self._handlers[query](client, *arguments):
            client.reply(reply)

    def forget(self, client: Client) -> None:
        """End a client's wait without a reply."""
        for key in self._awaited.pop(client, ()):
            self._stop_waiting(client, key)

    def _validate(self, client: Client, magic: bytes) -> None:
        """Do nothing, since ``RequestReader`` has already checked the magic number."""

    def _ping(self, client: Client, nonce: bytes) -> bytes:
        return nonce

    # --- keys ---

    def _set(self, client: Client, key: bytes, value: bytes) -> None:
        self._values[key] = value
        self._wake(key)

    def _multi_set(self, client: Client, pairs: list[tuple[bytes, bytes]]) -> None:
        for key, value in pairs:
            self._set(client, key, value)

    def _append(self, client: Client, key: bytes, value: bytes) -> None:
        self._set(client, key, self._values.get(key, b"") + value)

    def _compare_set(self, client: Client, key: bytes, expected: bytes, value: bytes) -> bytes:
        if self._values.get(key, b"") == expected:
            self._set(client, key, value)
        return string(self._values.get(key, expected))

    def _add(self, client: Client, key: bytes, amount: int) -> bytes:
        total = self._increase(key, amount)
        self._wake(key)
        return integer(total)

    def _get(self, client: Client, key: bytes) -> bytes:
        return string(self._values.get(key, b""))

    def _multi_get(self, client: Client, keys: list[bytes]) -> bytes:
        return b"".join(self._get(client, key) for key in keys)

    def _delete_key(self, client: Client, key: bytes) -> bytes:
        return integer(self._values.pop(key, None) is not None)

    def _num_keys(self, client: Client) -> bytes:
        return integer(len(self._values))

    def _list_keys(self, client: Client) -> bytes:
        return integer(len(self._values)) + b"".join(map(string, self._values))

    def _increase(self, key: bytes, amount: int) -> int:
        total = (int(self._values.get(key, b"0")) + amount + 2**63) % 2**64 - 2**63
        self._values[key] = b"%d" % total
        return total

    # --- queues ---

    def _queue_push(self, client: Client, key: bytes, value: bytes) -> None:
        self._queues.setdefault(key, deque()).append(value)
        self._wake(key, at_most=1)  # a second client would find the queue empty

    def _queue_pop(self, client: Client, key: bytes) -> bytes:
        queue = self._queues.get(key)
        return integer(len(queue)) + string(queue.popleft()) if queue else integer(0)

    def _queue_len(self, client: Client, key: bytes) -> bytes:
        return integer(len(self._queues.get(key, ())))

    # --- waits ---

    def _check(self, client: Client, keys: list[bytes]) -> bytes:
        return NO if self._missing(keys) else YES

    def _wait(self, client: Client, keys: list[bytes]) -> bytes | None:
        return self._wait_for(client, self._missing(keys))

    def _cancel_wait(self, client: Client) -> bytes:
        self.forget(client)
        return NO

    def _barrier(self, client: Client, key: bytes, world_size: int) -> bytes | None:
        if self._increase(key, 1) < world_size:
            return self._wait_for(client, {key})
        self._wake(key)
        return YES

    def _missing(self, keys: Iterable[bytes]) -> set[bytes]:
        return {key for key in keys if key not in self._values and not self._queues.get(key)}

    def _wait_for(self, client: Client, keys: set[bytes]) -> bytes | None:
        self.forget(client)  # before 2.1, torch does not cancel a wait that has timed out
        if not keys:
            return YES
        self._awaited[client] = keys
        for key in keys:
            self._waiting.setdefault(key, {})[client] = None
        return None

    def _wake(self, key: bytes, at_most: int | None = None) -> None:
        for client in list(islice(self._waiting.get(key, ()), at_most)):
            self._stop_waiting(client, key)
            self._awaited[client].remove(key)
            if not self._awaited[client]:
                del self._awaited[client]
                client.reply(YES)

    def _stop_waiting(self, client: Client, key: bytes) -> None:
        del self._waiting[key][client]
        if not self._waiting[key]:
            del self._waiting[key]
