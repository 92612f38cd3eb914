"""Exchanges statuses over a TCP connection.

Both ends first send a greeting with a nonce. From the key and the greetings they derive proofs and frame tags, as the links between
nodes do. So the key is never sent, and a recorded call is worthless in another connection.
"""

from __future__ import annotations

import asyncio
import secrets
import struct
from typing import Final, NoReturn

import msgspec

from distroml.common.decoders import decode_json
from distroml.consensus.transport.authentication import (
    SECRET_BYTES,
    TAG_BYTES,
    FrameTags,
    constant_time_equal,
    derive_secrets,
)
from distroml.errors import UNDECODABLE
from distroml.launcher.rendezvous.messages import Status

MAX_STATUS_BYTES: Final = 64 * 1024
_MAGIC: Final = b"distroml-run 1\r\n"
_NONCE_BYTES: Final = 16
_GREETING: Final = struct.Struct(f">{len(_MAGIC)}s?{_NONCE_BYTES}s")
_LENGTH: Final = struct.Struct(">I")


class KeyMismatch(Exception):
    """The peer does not share this launcher's key. The message completes a sentence whose subject is the peer."""


class Channel:
    """An authenticated connection between two launchers.

    Its methods raise ``OSError`` or ``EOFError`` if the connection breaks or the peer uses another protocol.
    """

    _sent: FrameTags
    _received: FrameTags

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.local_address: str = writer.get_extra_info("sockname")[0].removeprefix("::ffff:")

    async def authenticate(self, key: bytes, *, is_caller: bool) -> None:
        """Authenticate both ends with the shared key (empty with ``--insecure``). Raises ``KeyMismatch`` on a mismatch."""
        greeting = _GREETING.pack(_MAGIC, bool(key), secrets.token_bytes(_NONCE_BYTES))
        self._writer.write(greeting)
        peer_greeting = await self._reader.readexactly(_GREETING.size)
        magic, has_key, _ = _GREETING.unpack(peer_greeting)
        # A connection to an unused local port can connect to itself (TCP self-connect).
        if magic != _MAGIC or peer_greeting == greeting:
            raise ConnectionError("another program answers there")
        if has_key and not key:
            raise KeyMismatch("has a key, while this host has --insecure")
        if key and not has_key:
            raise KeyMismatch("has --insecure, while this host has a key")
        derived = derive_secrets(
            key, greeting + peer_greeting if is_caller else peer_greeting + greeting
        )
        caller = derived.dialer_proof, FrameTags(derived.dialer_tag_key)
        callee = derived.acceptor_proof, FrameTags(derived.acceptor_tag_key)
        proof, self._sent = caller if is_caller else callee
        expected, self._received = callee if is_caller else caller
        self._writer.write(proof)
        if not constant_time_equal(await self._reader.readexactly(SECRET_BYTES), expected):
            raise KeyMismatch("has another key than this host")

    async def send(self, status: Status) -> None:
        body = msgspec.json.encode(status)
        header = _LENGTH.pack(len(body))
        self._writer.write(header + body + self._sent.next(header, body))
        await self._writer.drain()

    def say_goodbye(self) -> None:
        """Tell the callee that the connection will close although this launcher lives on."""
        if not self._writer.is_closing():
            self._writer.write(_LENGTH.pack(0))

    async def await_hang_up(self) -> NoReturn:
        """Wait between two exchanges, and raise ``EOFError`` as soon as the peer hangs up."""
        await self._reader.read(1)  # the callee speaks only when asked
        raise EOFError

    async def receive(self) -> Status:
        header = await self._reader.readexactly(_LENGTH.size)
        (length,) = _LENGTH.unpack(header)
        if length == 0:
            raise ConnectionAbortedError("the caller has said goodbye")
        if length > MAX_STATUS_BYTES:
            raise ConnectionError(f"a message has {length} bytes")
        body = await self._reader.readexactly(length)
        if not constant_time_equal(
            await self._reader.readexactly(TAG_BYTES), self._received.next(header, body)
        ):
            raise ConnectionError("a message was changed on its way")
        try:
            return decode_json(body, type=Status)
        except UNDECODABLE as error:
            raise ConnectionError(f"another version of DistroML answers there: {error}") from None
