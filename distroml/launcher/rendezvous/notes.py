"""An on-disk cache of a run's voter addresses, so that a launcher can find the run while the endpoint is down.

The cache is only a hint about whom to contact, so disk errors are ignored.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from distroml.common.files import make_directory, write_durably
from distroml.errors import UNDECODABLE
from distroml.launcher.rendezvous.messages import Run, Status
from distroml.launcher.rendezvous.options import RUN_ID, Options
from distroml.node.config.own_entry import is_wildcard
from distroml.security.trust import is_loopback

RENEW_S: Final = 3600.0
KEEP_S: Final = 24 * RENEW_S


def cache_directory(environ: Mapping[str, str]) -> Path:
    """Return the folder in which the user's launchers store state between starts."""
    return Path(os.path.expanduser(environ.get("XDG_CACHE_HOME") or "~/.cache"), "distroml", "run")


class VoterCache:
    """The file that caches the latest run, with its voters, for one endpoint and ``--rdzv-id``."""

    def __init__(self, directory: Path, options: Options) -> None:
        # Hosts may share the directory, and a loopback endpoint is a different one on each host.
        host = options.endpoint.host
        where = socket.gethostname() if is_loopback(host) or is_wildcard(host) else ""
        name = hashlib.sha256(os.fsencode(f"{where} {options.endpoint} {options.terms[RUN_ID]}"))
        self._path = directory / f"{name.hexdigest()[:32]}.voters"
        self._written: Run | None = None
        self._written_s = 0.0

    def read(self) -> Run | None:
        """Return the cached run or ``None``, after deleting stale files left by killed runs."""
        with contextlib.suppress(OSError):
            for path in self._path.parent.glob("*.voters"):
                if time.time() - path.stat().st_mtime > KEEP_S:
                    path.unlink()
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Run)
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
        if run == self._written and time.monotonic() < self._written_s + RENEW_S:
            return
        self._written, self._written_s = run, time.monotonic()
        with contextlib.suppress(OSError):
            make_directory(self._path.parent, 0o700)
            write_durably(self._path, msgspec.json.encode(run), mode=0o600, overwrite=True)

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
