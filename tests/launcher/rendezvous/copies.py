"""Starts copies of ``distroml-run`` for tests, with a script that says where its ranks are and needs no torch."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from distroml.client.blocking import Client
from tests.launcher.launches import story_in

WAIT_LIMIT_S = 150
SCRIPT = """
import os, pathlib, sys, time

assert "DISTROML_RUN_KEY" not in os.environ
assert os.environ["MASTER_ADDR"] == "127.0.0.1" or os.environ["WORLD_SIZE"] == "1" or os.environ["GLOO_SOCKET_IFNAME"] == "eth0"
os.write(1, "rank {RANK} of {WORLD_SIZE} meets at {MASTER_ADDR} after {TORCHELASTIC_RESTART_COUNT} restarts\\n".format_map(os.environ).encode())
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
sys.exit(int(pathlib.Path("fail").exists()))
"""


def kill_tree(pid):
    """Kill a process and its descendants as a power cut would: none sees another one die."""
    found = [pid]
    for one in found:
        with contextlib.suppress(OSError):
            os.kill(one, signal.SIGSTOP)
            for children in Path(f"/proc/{one}/task").glob("*/children"):
                found += map(int, children.read_text().split())
    for one in found:
        with contextlib.suppress(ProcessLookupError):
            os.kill(one, signal.SIGKILL)


class Copies:
    """Launchers by name, which share a working directory and no cache."""

    def __init__(self, directory):
        self.directory, self.processes = Path(directory), {}
        (self.directory / "train.py").write_text(SCRIPT)

    def start(self, name, words, before=(), **variables):
        environ = os.environ | {
            "DISTROML_RUN_KEY": bytes(range(32)).hex(),
            "XDG_CACHE_HOME": str(self.directory / name),
            "TMPDIR": str(self.directory),
            "PYTHONPATH": os.pathsep.join(sys.path),
        }
        with (self.directory / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                [*before, sys.executable, "-m", "distroml.launcher", *words.split(), "train.py"],
                cwd=self.directory,
                env=environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def output(self, name):
        return (self.directory / f"{name}.log").read_text()

    def ranks(self, name):
        return {int(rank) for rank in re.findall(r"rank (\d+) of \d+ meets", self.output(name))}

    def client(self, name):
        def found():
            return re.search(r"at (\S+), token in (\S+)\n", self.output(name))

        self.until(f"the dashboard of {name}", found)
        url, file = found().groups()
        return Client(url, token=Path(file).read_text().strip())

    def until(self, what, condition):
        deadline = time.monotonic() + WAIT_LIMIT_S
        while not condition():
            if time.monotonic() > deadline:
                logs = "".join(f"--- {name}\n{self.output(name)}" for name in self.processes)
                pytest.fail(f"waited in vain for {what}\n{logs}")
            time.sleep(0.05)

    def says(self, name, text, times=1):
        self.until(f"{text!r} from {name}", lambda: self._count(name, text) >= times)

    def _count(self, name, text):
        output = self.output(name)
        return max(output.count(text), story_in(output).count(text))

    def exit_codes(self, *names):
        processes = [self.processes[name] for name in names]
        self.until(f"the end of {names}", lambda: all(one.poll() is not None for one in processes))
        return [one.returncode for one in processes]

    def finish(self, *names):
        (self.directory / "finish").touch()
        return self.exit_codes(*names)

    def kill(self, name):
        if self.processes[name].poll() is None:
            kill_tree(self.processes[name].pid)
            self.processes[name].wait()

    def close(self):
        for name in self.processes:
            self.kill(name)
