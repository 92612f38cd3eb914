"""The files through which a new launcher finds a run while the endpoint is down, or its name resolves late.

They are only hints, so disk errors are ignored.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.common.files import make_directory, write_durably
from distroml.errors import UNDECODABLE
from distroml.launcher.rendezvous.messages import End, Peer, Run, Status
from distroml.launcher.rendezvous.options import RUN_ID, Options
from distroml.node.config.own_entry import is_wildcard
from distroml.security.trust import is_loopback

RENEW_S: Final = 3600.0
KEEP_S: Final = 24 * RENEW_S
CHECK_S: Final = 2.0
TRAIL_BYTES: Final = 128 * 1024


def cache_directory(environ: Mapping[str, str]) -> Path:
    """Return the folder in which the user's launchers store state between starts. Without a home, it cannot be made."""
    cache = os.path.expanduser(environ.get("XDG_CACHE_HOME") or "~/.cache")
    return Path(os.devnull if cache.startswith("~") else cache, "distroml", "run")


class VoterCache:
    """The file that caches the latest run, with its voters, for one endpoint and ``--rdzv-id``."""

    def __init__(self, directory: Path, options: Options) -> None:
        self._path = directory / f"{_name_of(options)}.voters"
        self._written: Run | None = None
        self._written_s = 0.0

    def read(self) -> Run | None:
        """Return the cached run or ``None``, after deleting stale files left by killed runs."""
        with contextlib.suppress(OSError):
            for path in self._path.parent.iterdir():
                is_note = path.suffix in (".voters", ".finished")
                if is_note and time.time() - path.stat().st_mtime > KEEP_S:
                    path.unlink()
        try:
            return decode_json(self._path.read_bytes(), type=Run)
        except (OSError, *UNDECODABLE):
            return None

    def keep(self, member: Status) -> None:
        """Write a member's run to the cache if it has changed or the file is due for renewal.

        Without a quorum only the heir writes. It adds itself to the voters, so that a replacement finds it.
        """
        run = member.run
        if run is None or not (member.has_quorum or member.heir == member.peer):
            return
        if not member.has_quorum and member.peer not in run.voters:
            run = replace(run, voters=(*run.voters, member.peer))
        run = replace(run, size=0)  # or all hosts would write whenever one comes or goes
        if run == self._written and time.monotonic() < self._written_s + RENEW_S:
            return
        self._written, self._written_s = run, time.monotonic()
        with contextlib.suppress(OSError):
            make_directory(self._path.parent, 0o700)
            write_durably(self._path, msgspec.json.encode(run), mode=0o600, overwrite=True)

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()


class ContactFile:
    """The file in the working directory that names some of a run's launchers.

    Hosts that share their saves need not share a home, and a second run would overwrite those saves. Only a run that
    can do without one of its hosts has this file, since no other can exist twice.
    """

    def __init__(self, directory: Path, options: Options) -> None:
        self._path = directory / f".distroml-run-{_name_of(options)[:12]}"
        self._fewest = options.fewest
        self._writer: threading.Thread | None = None
        self._next_s = 0.0

    def read(self) -> tuple[Peer, ...]:
        try:
            return decode_json(self._path.read_bytes(), type=tuple[Peer, ...])
        except (OSError, *UNDECODABLE):
            return ()

    def keep(self, member: Status) -> None:
        """Write the voters and this member to the file, unless it already names them."""
        run = member.run
        if run is None or run.size <= self._fewest or time.monotonic() < self._next_s:
            return
        # In a pair, the host without the vote writes, so that the file names both.
        is_its_turn = (member.peer in run.voters) == (run.size > 2)
        if not (is_its_turn if member.has_quorum else member.heir == member.peer):
            return
        if self._writer is None or not self._writer.is_alive():
            # An outage can block a network file system, while this host has to suspend its ranks.
            peers = tuple(dict.fromkeys((*run.voters, member.peer)))
            self._writer = threading.Thread(target=self._write, args=(peers,), daemon=True)
            self._writer.start()
            self._next_s = time.monotonic() + CHECK_S

    def remove(self) -> None:
        """Delete the file. If the run goes on, another member writes it again."""
        if self._writer is not None:
            self._writer.join(CHECK_S)
        with contextlib.suppress(OSError):
            self._path.unlink()

    def _write(self, peers: tuple[Peer, ...]) -> None:
        if not set(peers) <= set(self.read()):
            with contextlib.suppress(OSError):
                write_durably(self._path, msgspec.json.encode(peers), mode=0o600, overwrite=True)


class SuccessFile:
    """The empty file that says that a run has finished, for the task of a lost launcher that was cut off at the end."""

    def __init__(self, directory: Path, options: Options) -> None:
        self._path = directory / f"{_name_of(options)}.finished"

    def exists(self) -> bool:
        # NFS remembers that a name is missing, but not beyond a listing of its folder.
        with contextlib.suppress(OSError):
            return self._path in self._path.parent.iterdir()
        return False

    def write(self) -> None:
        with contextlib.suppress(OSError):
            self._path.touch(0o600)

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()


class LastWords(Struct, frozen=True):
    """What a launcher last knew of its run."""

    run: Run | None = None
    hints: Sequence[Peer] = ()
    """Some members besides the voters."""
    end: End | None = None


class Trail:
    """Memory that a process shares with the launcher that it forks, and reads once that launcher has ended."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, TRAIL_BYTES)
        self._kept: object = None

    def keep(self, member: Status, hints: Callable[[], Sequence[Peer]]) -> None:
        if (member.run, member.end) != self._kept:
            self._kept = member.run, member.end
            successor = member.end.successor if member.end else None
            words = (
                LastWords(successor) if successor else LastWords(member.run, hints(), member.end)
            )
            text = msgspec.json.encode(words) + b"\n"
            self._memory[: len(text)] = text[:TRAIL_BYTES]

    def read(self) -> LastWords:
        try:
            return decode_json(self._memory[:].partition(b"\n")[0], type=LastWords)
        except UNDECODABLE:  # the launcher has joined no run, or was killed while it wrote
            return LastWords()


def _name_of(options: Options) -> str:
    # Hosts may share a directory, and a loopback endpoint is a different one on each host.
    host = options.endpoint.host
    where = socket.gethostname() if is_loopback(host) or is_wildcard(host) else ""
    name = hashlib.sha256(os.fsencode(f"{where} {options.endpoint} {options.terms[RUN_ID]}"))
    return name.hexdigest()[:32]


class Notes:
    """The files of one launcher, and the trail for the process that outlives it, if there is one."""

    def __init__(
        self, environ: Mapping[str, str], options: Options, trail: Trail | None = None
    ) -> None:
        self._trail = trail
        self.success = SuccessFile(cache_directory(environ), options)
        self.voters = VoterCache(cache_directory(environ), options)
        self.contacts = ContactFile(Path.cwd(), options)

    def keep(self, member: Status, hints: Callable[[], Sequence[Peer]]) -> None:
        if self._trail:
            self._trail.keep(member, hints)
        self.contacts.keep(member)
        self.voters.keep(member)

    def close(self, member: Status) -> None:
        """Delete what no other launcher needs, now that this one leaves its run."""
        if member.end and not member.end.successor:
            if self._trail:
                self._trail.keep(member, tuple)
            if self._trail and member.end.exit_code == 0:
                self.success.write()  # first, since the missing voters say that the run is over
            self.voters.remove()
        self.contacts.remove()
