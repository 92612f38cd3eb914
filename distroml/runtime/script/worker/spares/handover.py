"""What a rank hands over to the spares that prepare for its place: one file, which its node's file server has."""

from __future__ import annotations

import contextlib
import os
import zlib
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.common.files import replacing
from distroml.model.layout.script_facts import Handover
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.workdir.other_nodes import HANDOVER, connected
from distroml.runtime.script.inside.rehearsal import MAX_RECORDING_BYTES
from distroml.runtime.script.worker.processes.program import Launch, Program, Recording
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.spec.gpus import VISIBLE_GPUS

SILENCE_S: Final = 10.0
MAX_NOTES_BYTES: Final = 2 * MAX_RECORDING_BYTES
_FOLDER: Final = "ranks"


class Notes(Struct, frozen=True):
    """What a rank's worker has learned from its running script."""

    imports: bytes
    visible_gpus: str | None
    recording: Recording | None

    def imports_for(self, launch: Launch) -> bytes:
        """Return the imports for a process with other GPUs. Each is noted with the GPUs that were visible."""
        own = launch.environment.get(VISIBLE_GPUS)
        if not own or not self.visible_gpus:
            return self.imports
        return self.imports.replace(ascii(self.visible_gpus).encode(), ascii(own).encode())


class Publisher:
    """Keeps one rank's notes up to date during a generation.

    Args:
        fact: the rank's place, without a recording.
    """

    def __init__(self, run: RunDirectory, rank: int, fact: Handover) -> None:
        self._run, self._path, self._place = run, run.handover / _FOLDER / str(rank), fact
        self._has_tried = False
        self._recording: Recording | None = None
        self._fact: Handover | None = None

    @property
    def fact(self) -> Handover | None:
        """The rank's report to the spares, or None unless its notes are written."""
        launcher = os.environ.get(line.LAUNCHER)
        if self._fact is not None and launcher and Path(launcher, line.LEAVING).exists():
            return msgspec.structs.replace(self._fact, is_leaving=True)
        return self._fact

    def update(self, running: Program, recording: Recording | None) -> None:
        """Write the notes of a script that has finished its imports, and again whenever its recording changes."""
        if self._has_tried and recording is self._recording:
            return
        self._has_tried, self._recording, self._fact = True, recording, None
        with contextlib.suppress(OSError):  # the spares then start cold
            imports, gpus = running.file(line.IMPORTS), running.launch.environment.get(VISIBLE_GPUS)
            data = msgspec.msgpack.encode(Notes(imports.read_bytes(), gpus, recording))
            if not self._run.can_hand_over(len(data)):
                return
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with replacing(self._path, self._path.with_suffix(".next")) as draft:
                draft.write_bytes(data)
            self._fact = msgspec.structs.replace(self._place, recording=checksum_of(recording))


def checksum_of(recording: Recording | None) -> int | None:
    """Return a number that differs between the recordings of two starts, whose variables differ."""
    if recording is None:
        return None
    return zlib.crc32(recording.collectives, zlib.crc32(ascii(recording.variables).encode()))


def fetch_notes(server: str, rank: int) -> Notes:
    """Download a rank's notes.

    Raises:
        OSError, ValueError: they cannot be had.
    """
    with connected(server, SILENCE_S) as connection:
        file = connection.open(f"{HANDOVER}/{_FOLDER}/{rank}")
        return decode_msgpack(file.read(min(file.size, MAX_NOTES_BYTES)) or b"", type=Notes)
