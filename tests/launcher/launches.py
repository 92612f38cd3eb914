"""Runs a script under a real launcher, in a folder and with a temporary directory of its own."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from textwrap import dedent

from distroml.client import Client

OURS, TORCHRUN = "distroml.launcher", "torch.distributed.run"
MARK = "LAUNCH_OF_TEST"
TIMEOUT_S = 170
PRELUDE = """\
import json, os, signal, subprocess, sys, time
from pathlib import Path
rank = int(os.environ["RANK"])
def attempt(): return int(os.environ["TORCHELASTIC_RESTART_COUNT"])
def say(text): sys.stdout.write(f"{text}\\n")
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.02)
"""


def until(find, timeout_s=TIMEOUT_S):
    deadline_s = time.monotonic() + timeout_s
    while not (found := find()):
        assert time.monotonic() < deadline_s, "timed out"
        time.sleep(0.05)
    return found


def story_in(output):
    """Return the launchers' own messages as one line, since they are wrapped anywhere."""
    lines = (line.partition("distroml-run:")[2] for line in output.splitlines())
    return " ".join(" ".join(lines).split())


class Launch:
    """One launcher's process. Its folder has the script as ``script.py``."""

    def __init__(
        self,
        place,
        temporary,
        script,
        words,
        *,
        by=OURS,
        python=None,
        env=None,
        cwd=None,
        **streams,
    ):
        self.folder, self.temporary, self._place = place / "folder", temporary, place
        self.folder.mkdir(parents=True)
        (self.folder / "script.py").write_text(PRELUDE + dedent(script))
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("OMP_", "PET_"))}
        own = {MARK: str(temporary), "TMPDIR": str(temporary), "PWD": str(cwd or self.folder)}
        with (place / "out").open("ab") as out, (place / "err").open("ab") as err:
            self.process = subprocess.Popen(
                [python or sys.executable, "-m", by, *words],
                cwd=cwd or self.folder,
                env=inherited | own | (env or {}),
                **{"stdin": subprocess.DEVNULL, "stdout": out, "stderr": err} | streams,
            )

    @property
    def out(self) -> str:
        return os.fsdecode((self._place / "out").read_bytes())

    @property
    def err(self) -> str:
        return os.fsdecode((self._place / "err").read_bytes())

    @property
    def story(self) -> str:
        return story_in(self.err)

    def prints(self, text: str, times: int = 1) -> None:
        until(lambda: self.out.count(text) >= times or self.process.poll() is not None)
        assert self.out.count(text) >= times, self.err

    def exits(self, code: int) -> None:
        assert self.process.wait(TIMEOUT_S) == code, self.err

    def client(self, token: str | None = None) -> Client:
        url, file = until(lambda: re.search(r"at (\S+), token in (\S+)\n", self.err)).groups()
        return Client(url, token=Path(file).read_text().strip() if token is None else token)

    def job(self) -> dict:
        with self.client() as client:
            (job,) = until(lambda: client.jobs()["jobs"])
            return client.job(job["job_id"])

    def worker_logs(self) -> list[str]:
        """Return the log of each worker. A search of all folders would meet those that rehearsals delete."""
        paths = self.temporary.glob("*/node/workers/*/worker-*.log")
        return [path.read_text(errors="replace") for path in paths]

    def processes(self) -> list[int]:
        """Return all that this test's launchers have started, and themselves."""
        mark, found = f"{MARK}={self.temporary}\0".encode(), []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if mark in Path("/proc", pid, "environ").read_bytes():
                    found.append(int(pid))
        return found

    def leftovers(self) -> list:
        return [*self.processes(), *self.temporary.glob("*distroml*")]
