"""Checkpoints of raw bytes, stored as one file per save.

The file name contains the step and the hash, so the data and its metadata appear atomically. Saving a step again
creates a new file with a higher serial number.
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
    """A durably saved byte checkpoint; ``path`` is relative to the store's root."""

    step: int
    serial: int
    sha256: str
    path: str


class LoadedBytes(NamedTuple):
    """The step and the verified data of a loaded byte checkpoint."""

    step: int
    data: bytes


def frozen(data: Buffer, step: int) -> bytes:
    """Return ``data`` as immutable bytes. Raises InvalidRequest if ``data`` or ``step`` is invalid."""
    if not isinstance(step, int) or not 0 <= step <= MAX_STEP:
        raise InvalidRequest(f"step {step!r} is not from 0 to {MAX_STEP:,}.", field="step")
    if not isinstance(data, Buffer):
        raise InvalidRequest(f"data must be bytes, not {type(data).__name__}.", field="data")
    return bytes(data)


def read_verified(store: CheckpointStore, path: str, sha256: str) -> bytes:
    """Read a whole file. Raises CorruptCheckpoint if its hash is not ``sha256``."""
    data = store.read(path)
    if (actual := hashlib.sha256(data).hexdigest()) != sha256:
        raise CorruptCheckpoint(
            f"'{path}' is damaged: its SHA-256 is {actual}, not {sha256}.", path=path
        )
    return data


class ByteFiles:
    """The byte checkpoints of one rank under ``directory`` of a store. Every method blocks."""

    def __init__(self, store: CheckpointStore, directory: str, rank: int, keep_last: int) -> None:
        if not isinstance(keep_last, int) or keep_last < 1:
            raise ConfigError(f"keep_last must be 1 or more, not {keep_last!r}.", field="keep_last")
        self._store = store
        self._directory = f"{directory}/rank_{rank:05d}"
        self._keep_last = keep_last

    def saves(self) -> list[SavedBytes]:
        """Return all saves, sorted by step and serial number."""
        return sorted(
            SavedBytes(int(match[1]), int(match[2]), match[3], path)
            for path in self._store.list(self._directory)
            if (match := _NAME.match(path.removeprefix(f"{self._directory}/")))
        )

    def write(self, data: bytes, step: int) -> SavedBytes:
        """Write ``data`` durably to a new file, leaving existing files unchanged."""
        serial = max((save.serial + 1 for save in self.saves() if save.step == step), default=0)
        sha256 = hashlib.sha256(data).hexdigest()
        path = f"{self._directory}/step_{step:012d}.{serial}.{sha256}.bin"
        self._store.put_if_absent(path, [data])
        return SavedBytes(step, serial, sha256, path)

    def prune(self, newest: SavedBytes, spare: Container[str] = ()) -> None:
        """Delete old saves, keeping the last ``keep_last`` steps up to ``newest`` and the paths in ``spare``.

        Saves after ``newest`` are also kept, because a successor may have written and committed them.
        """
        try:
            saves = [save for save in self.saves() if save <= newest]
            kept = set(list({save.step: save for save in saves}.values())[-self._keep_last :])
            for save in saves:
                if save not in kept and save.path not in spare:
                    self._store.delete(save.path)
            self._store.remove_orphans(self._directory, time.time())
        except StoreError as error:  # the save itself is good, and the next one tries again
            warnings.warn(
                f"Old checkpoints were not deleted: {error}", RuntimeWarning, stacklevel=2
            )

    def load(self, step: int | None) -> LoadedBytes | None:
        """Load the save of ``step``, or the newest intact save if ``step`` is None.

        See ``CheckpointManager.load`` for the details.
        """
        by_step = {save.step: save for save in self.saves()}
        if step is not None and step not in by_step:
            available = ", ".join(map(str, list(by_step)[-10:])) or "none"
            raise NotFound(f"There is no checkpoint of step {step}; there are: {available}.")
        candidates = list(by_step.values()) if step is None else [by_step[step]]
        while candidates:
            save = candidates.pop()
            try:
                return LoadedBytes(save.step, read_verified(self._store, save.path, save.sha256))
            except (CorruptCheckpoint, MissingFile) as error:
                if not candidates:
                    raise
                warnings.warn(str(error), RuntimeWarning, stacklevel=3)
        return None
