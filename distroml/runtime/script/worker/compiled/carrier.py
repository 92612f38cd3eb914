"""A worker's part in carrying compiled files: it copies what its script has used, and sends that to the next node."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from distroml.common.decoders import JsonDecoder
from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.compiled.copies import HEADERS
from distroml.runtime.script.worker.compiled import transfer
from distroml.runtime.script.worker.compiled.adding import adding
from distroml.runtime.script.worker.processes.addresses import Offer
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory

LOOK_S: Final = 1.0
RETRY_S: Final = 30.0
MAX_READ_BYTES: Final = 4 * 1024 * 1024
"""The most notes that one round takes."""
_decoder = JsonDecoder(tuple[str, str])


class Carrier:
    """The carrier of one rank's compiled files in one generation. Copying and sending happen on a thread.

    Args:
        offers: those of all ranks.
    """

    def __init__(self, run: RunDirectory, join: Join, offers: Sequence[Offer]) -> None:
        self._run, self._rank = run, join.rank
        self._lists = {offer.files: offer.compiled for offer in offers if offer.files}
        servers = list(self._lists)
        self._next = servers[(join.node_rank + 1) % len(servers)] if len(servers) > 1 else ""
        self._owes_next = bool(self._next) and any(self._lists.values())
        """Whether the next node may lack some of the rank's files. It may be another node than before."""
        self._noted_bytes = self._taken_bytes = 0
        self._look_at_s = self._retry_at_s = 0.0
        self._has_warned = False
        self._thread: threading.Thread | None = None

    def fetch(self, check: Check) -> None:
        """Get what the rank has compiled on other nodes, before its script starts here."""
        own = transfer.lists_of(self._run)
        if source := transfer.choose_source(self._rank, own, self._lists):
            transfer.fetch(self._run, source[0], self._rank, check, like=source[1])

    def poll(self, notes: Path, real_path: Callable[[str], Path]) -> None:
        """Begin a round if there is something to carry.

        Args:
            notes: the file in which the script names the files that it uses.
            real_path: translates the script's paths.
        """
        now_s = time.monotonic()
        if now_s < self._look_at_s or (self._thread is not None and self._thread.is_alive()):
            return
        self._look_at_s = now_s + LOOK_S
        # A file is noted just before it gets its name, so a round takes only what the look before has seen.
        end = self._noted_bytes
        with contextlib.suppress(OSError):
            self._noted_bytes = notes.stat().st_size
        if end > self._taken_bytes or (self._owes_next and now_s >= self._retry_at_s):
            self._thread = threading.Thread(
                target=self.carry, args=(notes, end, real_path), name="compiled", daemon=True
            )
            with contextlib.suppress(RuntimeError):  # no thread is left; the next look tries again
                self._thread.start()

    def carry(self, notes: Path, end: int, real_path: Callable[[str], Path]) -> None:
        """Copy the files that are newly noted before the offset ``end``, and send the next node what it lacks."""
        try:
            noted = self._take(notes, end)
            # A precompiled header is larger than all the rest, which should not wait for it.
            headers = {entry: noted.pop(entry) for entry in list(noted) if HEADERS in entry}
            for part in filter(None, (noted, headers)):
                self._owes_next = bool(self._next)
                self._collect(part, real_path)
                self._send()
            self._send()
        except OSError as error:
            self._warn(str(error))

    def _send(self) -> None:
        if self._owes_next and time.monotonic() >= self._retry_at_s:
            try:
                transfer.send(self._run, self._next, self._rank)
                self._owes_next = False
            except (OSError, ValueError) as error:
                # A node that does not answer is usually lost, and the next generation has another one.
                if self._retry_at_s or not isinstance(error, (ConnectionError, TimeoutError)):
                    self._warn(str(error))
                self._retry_at_s = time.monotonic() + RETRY_S

    def _take(self, notes: Path, end: int) -> dict[str, str]:
        """Return the paths of the new notes, by entry."""
        start, noted = self._taken_bytes, {}
        self._taken_bytes = max(start, min(end, start + MAX_READ_BYTES))
        with contextlib.suppress(FileNotFoundError), notes.open("rb") as file:
            file.seek(start)
            for text in file.read(self._taken_bytes - start).splitlines():
                with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                    entry, path = _decoder.decode(text)
                    noted[entry] = path
        return noted

    def _collect(self, noted: dict[str, str], real_path: Callable[[str], Path]) -> None:
        with adding(self._run, lambda: time.sleep(0.05)) as additions:
            for entry, path in noted.items():
                with contextlib.suppress(FileNotFoundError):  # a script may clear its cache
                    additions.collect(entry, real_path(path))
            additions.extend_list(self._rank, noted)
        if additions.left_out:
            self._warn("there is no room for more copies")

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            say(
                f"distroml: a host that takes over rank {self._rank} may have to repeat some of torch.compile's work: {reason}"
            )
