"""Append-only logs of bytes, in which a snapshot holds a large value that grows from step to step."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Literal, NamedTuple

import torch
from blake3 import blake3

from distroml.runtime.training.state.values.tensor_bytes import tensor_view

KEPT_VERSIONS = 8
DIGEST_BYTES = 16
HUGE_BYTES = 16 * 2**20
"""The size from which a part is pickled as a tensor, which a snapshot copies once instead of three times."""

Need = Literal["always", "unless shared", "if there is room"]
"""The policy for sending a log. "if there is room" is for values that a replacement process usually recreates."""


class Version(NamedTuple):
    """The state of a ``ByteLog`` at a step boundary: its first ``length`` parts."""

    digest: bytes
    parts: list[Any]
    length: int
    size_bytes: int

    def extended(self, digest: bytes, more: Sequence[bytes]) -> Version:
        """Return this version with parts appended, sharing the list of parts unless it was already extended."""
        parts = self.parts if len(self.parts) == self.length else self.parts[: self.length]
        parts += more
        return Version(digest, parts, len(parts), self.size_bytes + sum(map(len, more)))

    def __reduce__(self) -> tuple[Any, ...]:
        # Large parts are byte arrays. As tensors they are transferred without a copy, and without a limit.
        parts = [
            torch.frombuffer(part, dtype=torch.uint8) if type(part) is bytearray else part
            for part in self.parts[: self.length]
        ]
        return _received, (self.digest, parts, self.size_bytes)


def _received(digest: bytes, sent: list[Any], size_bytes: int) -> Version:
    parts = [part if type(part) is bytes else bytearray(tensor_view(part)) for part in sent]
    return Version(digest, parts, len(parts), size_bytes)


class ByteLog:
    """An append-only list of byte strings in a rank's own state. Each step replicates only the new parts.

    Args:
        name: describes the contents in messages.
    """

    def __init__(
        self, name: str, parts: Iterable[bytes | bytearray] = (), need: Need = "always"
    ) -> None:
        self.name, self.need = name, need
        self.parts: list[Any] = []
        self.digest, self.size_bytes = b"", 0
        self.is_refused = False
        """Whether the log was too large to send, although it was known to be missing on other ranks."""
        self.versions: deque[Version] = deque(maxlen=KEPT_VERSIONS)
        for part in parts:
            self.append(part)

    def __getstate__(self) -> dict[str, Any]:
        parts = [
            torch.frombuffer(part, dtype=torch.uint8)
            if type(part) is bytearray and len(part) >= HUGE_BYTES
            else part
            for part in self.parts
        ]
        # What this process has sent to its holders means nothing to a restart.
        unsent = {"is_refused": False, "versions": deque(maxlen=KEPT_VERSIONS)}
        return vars(self) | unsent | {"parts": parts}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.parts = [
            bytearray(tensor_view(part)) if torch.is_tensor(part) else part for part in self.parts
        ]

    @classmethod
    def continuing(cls, version: Version, name: str, need: Need) -> ByteLog:
        """Return a log that continues from a version of a lost rank's log."""
        log = cls(name, need=need)
        log.parts = version.parts[: version.length]
        log.digest, log.size_bytes = version.digest, version.size_bytes
        log.versions.append(version)
        return log

    def append(self, part: bytes | bytearray) -> None:
        self.extend([part], blake3(part).digest())

    def extend(self, parts: Sequence[bytes | bytearray], digest: bytes) -> None:
        """Append parts whose joint digest the caller has computed."""
        self.parts += parts
        self.size_bytes += sum(map(len, parts))
        self.digest = blake3(self.digest + digest).digest(DIGEST_BYTES)

    def commit(self) -> Version:
        """Return the current version, and record it as a possible base for later updates."""
        if not self.versions or self.versions[-1].digest != self.digest:
            self.versions.append(Version(self.digest, self.parts, len(self.parts), self.size_bytes))
        return self.versions[-1]
