"""What a script tells the harness, past the product: what it found at its start, and until when it ran.

Each start has a file in a directory that no fault touches: a line of JSON, then a line with the time for each sign of life.
All processes of a machine share the monotonic clock, and each reads it itself, so a time proves that it ran then.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from pathlib import Path

DIRECTORY, SUBMITTED = "CHAOS_WITNESSES", "CHAOS_SUBMITTED"
"""Variables of a job: where the files go; the digest of the code that was submitted."""
RUNNING, SAVING, CHILD = "chaos-running", "chaos-saving", "chaos-child"
"""Process names, by which faults find their targets. A script that has none of them stands by, or is still starting."""
BEAT_S = 0.05
ORPHAN_S = 1.0
"""How long the child outlives its script where nobody ends it."""


class Witness:
    """Of this process. A standby process waits in here, since it asks for its generation."""

    def __init__(self) -> None:
        self._generation = int(os.environ["TORCHELASTIC_RESTART_COUNT"]) + 1
        self._began_s = time.monotonic()
        path = Path(os.environ[DIRECTORY], f"{self._began_s:.6f}-{os.getpid()}")
        self._file = path.open("ab", buffering=0)
        name_process(RUNNING)

    def found(self, *, step: int | None, state: str = "", damage: str = "") -> None:
        """Tell the start, with the fields of ``records.ScriptRan``."""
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
        """Leave a sign of life."""
        self._file.write(b"%f\n" % time.monotonic())

    def fork_child(self) -> None:
        """Start a process like a loader or an uploader: in a session of its own, and slow to notice that its parent is gone."""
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
    """Of the names and bytes of the files in a directory."""
    files = sorted((path.name, path.read_bytes()) for path in directory.iterdir() if path.is_file())
    return hashlib.sha256(repr(files).encode()).hexdigest()
