"""Incremental verification of a checkpoint file while it is downloaded. Does no I/O.

A shard's header has the hash of each piece, and the committed manifest has the header's hash. So a
wrong byte is detected at the end of its piece, and the transfer resumes at the start of that piece,
from another node.
"""

from __future__ import annotations

import hashlib
from collections import deque

from blake3 import blake3

from distroml.runtime.checkpoint.format.shard_file import (
    LENGTH,
    header_length,
    parse_safetensors_header,
)
from distroml.runtime.checkpoint.replicas.wire import File


class ContentMismatch(Exception):
    """Downloaded bytes do not match the file's expected hashes, size or format."""


class IncomingFile:
    """Tracks the progress of one file's download and verifies its bytes as they arrive.

    Args:
        size_bytes: the size of the whole file.
    """

    def __init__(self, file: File, size_bytes: int) -> None:
        self.file, self.size_bytes = file, size_bytes
        self.at = 0
        """Offset of the next byte to receive."""
        self._safe = 0
        """Everything before this byte is verified."""
        self._header: bytearray | None = bytearray() if file.is_shard else None
        """The part of a shard's header that has arrived; None once the header is verified."""
        self._pieces: deque[tuple[int, str]] = deque()
        """The end offset and expected hash of each chunk that is not verified yet, in order."""
        if not file.is_shard:
            self._pieces.append((size_bytes, file.sha256))
        self._digest = self._new_digest()

    @property
    def complete(self) -> bool:
        """Whether the whole file has been received and verified."""
        return self._safe == self.size_bytes and not self._pieces and self._header is None

    def feed(self, data: bytes | memoryview) -> None:
        """Consume the next bytes of the file, verifying each hashed chunk that they complete.

        Raises:
            ContentMismatch: the bytes are wrong; call ``rewind`` before feeding more.
        """
        view = memoryview(data)
        while view:
            taken = self._feed_header(view) if self._header is not None else self._feed_piece(view)
            view = view[taken:]

    def rewind(self) -> int:
        """Discard unverified bytes, and return the offset from which to resend."""
        self.at = self._safe
        self._digest = self._new_digest()
        if self._header is not None:
            self._header.clear()
        return self.at

    def _feed_header(self, view: memoryview) -> int:
        assert self._header is not None
        begun = len(self._header)
        if begun < LENGTH.size:
            taken = min(LENGTH.size - begun, len(view))
        else:
            try:
                length = header_length(bytes(self._header[: LENGTH.size]))
            except ValueError as error:
                raise ContentMismatch(f"it is not a shard: {error}") from None
            if length > self.size_bytes:
                raise ContentMismatch(f"its header claims {length} of {self.size_bytes} bytes")
            taken = min(length - begun, len(view))
        self._header += view[:taken]
        self.at += taken
        if len(self._header) > LENGTH.size:
            self._end_header(bytes(self._header))
        return taken

    def _end_header(self, data: bytes) -> None:
        """Verify the header if it is complete."""
        if len(data) < header_length(data):
            return
        actual = hashlib.sha256(data).hexdigest()
        if actual != self.file.sha256:
            raise ContentMismatch(f"its header has SHA-256 {actual} instead of {self.file.sha256}")
        try:
            header = parse_safetensors_header(data)
        except ValueError as error:
            raise ContentMismatch(f"it is not a usable shard: {error}") from None
        if header.file_bytes != self.size_bytes:
            raise ContentMismatch(
                f"it should have {header.file_bytes} bytes and has {self.size_bytes}"
            )
        self._pieces.extend(
            (piece.offset + piece.length, piece.blake3)
            for place in header.tensors
            for piece in place.pieces()
        )
        self._header, self._safe = None, self.at

    def _feed_piece(self, view: memoryview) -> int:
        if not self._pieces:
            raise ContentMismatch(f"it is longer than {self.size_bytes} bytes")
        end, expected = self._pieces[0]
        taken = min(end - self.at, len(view))
        self._digest.update(view[:taken])
        self.at += taken
        if self.at == end:
            actual = self._digest.hexdigest()
            if actual != expected:
                by = "BLAKE3" if self.file.is_shard else "SHA-256"
                raise ContentMismatch(
                    f"bytes {self._safe} to {end} have {by} {actual} instead of {expected}"
                )
            self._pieces.popleft()
            self._digest, self._safe = self._new_digest(), end
        return taken

    def _new_digest(self) -> blake3 | hashlib._Hash:
        """Create the hasher for the next tensor chunk of a shard, or for a whole manifest."""
        return blake3() if self.file.is_shard else hashlib.sha256()
