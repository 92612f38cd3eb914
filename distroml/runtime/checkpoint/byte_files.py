"""Checkpoints that are plain bytes: one file for each save, which holds just those bytes.

Its name has the step and the hash, so the file and its description appear in one atomic step. A step that is saved
again gets a new file with a higher serial number.
"""

from __future__ import annotations

import hashlib
import re
import time
import warnings
from collections.abc import Container
from typing import NamedTuple

from distroml.errors import ConfigError, CorruptCheckpoint, InvalidRequest, NotFound, StoreError
from distroml.model.worker_groups import MAX_STEP
from distroml.runtime.storage.stores.interface import Buffer, CheckpointStore, MissingFile

KEEP_LAST = 5
_NAME = re.compile(r"step_(\d{12})\.(\d{1,9})\.([0-9a-f]{64})\.bin\Z")


class SavedBytes(NamedTuple):
    """A durable file; its path is inside the store."""

    step: int
    serial: int
    sha256: str
    path: str


class LoadedBytes(NamedTuple):
    """What was saved, verified."""

    step: int
    data: bytes


def frozen(data: Buffer, step: int) -> bytes:
    """``data`` as bytes that the caller can no longer change. Raises InvalidRequest if it cannot be saved at ``step``."""
    if not isinstance(step, int) or not 0 <= step <= MAX_STEP:
        raise InvalidRequest(f"step {step!r} is not from 0 to {MAX_STEP:,}.", field="step")
    if not isinstance(data, Buffer):
        raise InvalidRequest(f"data must be bytes, not {type(data).__name__}.", field="data")
    return bytes(data)


def read_verified(store: CheckpointStore, path: str, sha256: str) -> bytes:
    """A whole file. Raises CorruptCheckpoint if it has another hash."""
    data = store.read(path)
    if (found := hashlib.sha256(data).hexdigest()) != sha256:
        raise CorruptCheckpoint(
            f"'{path}' is damaged: its SHA-256 is {found}, not {sha256}.", path=path
        )
    return data


class ByteFiles:
    """The saves of one rank, below ``directory`` of a store. Every method blocks."""

    def __init__(self, store: CheckpointStore, directory: str, rank: int, keep_last: int) -> None:
        if not isinstance(keep_last, int) or keep_last < 1:
            raise ConfigError(f"keep_last must be 1 or more, not {keep_last!r}.", field="keep_last")
        self._store = store
        self._directory = f"{directory}/rank_{rank:05d}"
        self._keep_last = keep_last

    def saves(self) -> list[SavedBytes]:
        """All of them, the newest last."""
        return sorted(
            SavedBytes(int(match[1]), int(match[2]), match[3], path)
            for path in self._store.list(self._directory)
            if (match := _NAME.match(path.removeprefix(f"{self._directory}/")))
        )

    def write(self, data: bytes, step: int) -> SavedBytes:
        """Make ``data`` durable; no other file changes."""
        serial = max((one.serial + 1 for one in self.saves() if one.step == step), default=0)
        sha256 = hashlib.sha256(data).hexdigest()
        path = f"{self._directory}/step_{step:012d}.{serial}.{sha256}.bin"
        self._store.put_if_absent(path, [data])
        return SavedBytes(step, serial, sha256, path)

    def prune(self, newest: SavedBytes, spare: Container[str] = ()) -> None:
        """Keep ``keep_last`` steps up to ``newest``, and the paths in ``spare``.

        Later saves stay too: they may be a successor's, and committed.
        """
        try:
            saves = [one for one in self.saves() if one <= newest]
            kept = set(list({one.step: one for one in saves}.values())[-self._keep_last :])
            for one in saves:
                if one not in kept and one.path not in spare:
                    self._store.delete(one.path)
            self._store.remove_orphans(self._directory, time.time())
        except StoreError as error:  # the save itself is good, and the next one tries again
            warnings.warn(
                f"Old checkpoints were not deleted: {error}", RuntimeWarning, stacklevel=2
            )

    def load(self, step: int | None) -> LoadedBytes | None:
        """See ``CheckpointManager.load``."""
        by_step = {one.step: one for one in self.saves()}
        if step is not None and step not in by_step:
            there = ", ".join(map(str, list(by_step)[-10:])) or "none"
            raise NotFound(f"There is no checkpoint of step {step}; there are: {there}.")
        candidates = list(by_step.values()) if step is None else [by_step[step]]
        while candidates:
            one = candidates.pop()
            try:
                return LoadedBytes(one.step, read_verified(self._store, one.path, one.sha256))
            except (CorruptCheckpoint, MissingFile) as error:
                if not candidates:
                    raise
                warnings.warn(str(error), RuntimeWarning, stacklevel=3)
        return None
