"""Evidence that a script records independently of DistroML: what it found at startup, and how long it ran.

Each start writes a file in a directory that no fault touches: one line of JSON, then one timestamp per heartbeat. All
processes on a machine share the monotonic clock and read it themselves, so a timestamp proves that the process was
running at that time.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from pathlib import Path

DIRECTORY, SUBMITTED = "CHAOS_WITNESSES", "CHAOS_SUBMITTED"
"""The environment variables that hold the directory for witness files and the digest of the submitted code."""
RUNNING, SAVING, CHILD = "chaos-running", "chaos-saving", "chaos-child"
"""Process names, by which faults find their targets. A script that has none of them stands by, or is still starting."""
BEAT_S = 0.05
ORPHAN_S = 1.0
"""How long the child outlives its script unless it is killed."""


class Witness:
    """The writer of this process's witness file. A standby process blocks here when it reads its generation."""

    def __init__(self) -> None:
        self._generation = int(os.environ["TORCHELASTIC_RESTART_COUNT"]) + 1
        self._began_s = time.monotonic()
        path = Path(os.environ[DIRECTORY], f"{self._began_s:.6f}-{os.getpid()}")
        self._file = path.open("ab", buffering=0)
        name_process(RUNNING)

    def found(self, *, step: int | None, state: str = "", damage: str = "") -> None:
        """Record this start and the save that it found, with the fields of ``records.ScriptRan``."""
        start = {
            "at_s": self._began_s,
            "job_id": os.environ["TORCHELASTIC_RUN_ID"],
            "generation": self._generation,
            "rank": int(os.environ["RANK"]),
            "pid": os.getpid(),
            # The path that a script sees is the same on all nodes.
            "folder": os.environ.get("DISTROML_MOUNTED_FROM") or os.getcwd(),
            "code": digest_of(Path(__file__).parent),
            "submitted": os.environ[SUBMITTED],
            "save_step": step,
            "save_sha256": hashlib.sha256(state.encode()).hexdigest(),
            "damage": damage,
        }
        self._file.write(json.dumps(start).encode() + b"\n")

    def beat(self) -> None:
        """Record a heartbeat."""
        self._file.write(b"%f\n" % time.monotonic())

    def fork_child(self) -> None:
        """Fork a child that mimics a data loader or uploader: it has its own session and briefly outlives its parent."""
        parent = os.getpid()
        if os.fork():
            return
        try:
            os.setsid()
            name_process(CHILD)
            seen_s = time.monotonic()
            while time.monotonic() - seen_s < ORPHAN_S:
                if os.getppid() == parent:
                    seen_s = time.monotonic()
                self.beat()
                time.sleep(BEAT_S)
        finally:
            os._exit(0)


def name_process(name: str) -> None:
    Path("/proc/self/comm").write_text(name)


def digest_of(directory: Path) -> str:
    """Return a digest of the names and contents of the files in a directory."""
    files = sorted((path.name, path.read_bytes()) for path in directory.iterdir() if path.is_file())
    return hashlib.sha256(repr(files).encode()).hexdigest()
