"""The bash blocks of the README, the tutorial and the first cluster, run as a reader would paste them."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.local_cluster import free_ports
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
TUTORIAL, CLUSTER = "docs/tutorial.md", "docs/cluster/start.md"
INSTALL = "pip install .\n"
"""The one block that is not run: the tests' environment has the package already."""
END_OF_BLOCK = "=== end of a block ==="
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
RUN_TIMEOUT_S = 1500
EXIT_TIMEOUT_S = 60


class Terminal:
    """A shell in a copy of the clone, with its own home, temporary directory and ports."""

    def __init__(self, directory: Path) -> None:
        self.clone = directory / "clone"
        for name in ("docs", "examples"):
            shutil.copytree(ROOT / name, self.clone / name)
        self._output = directory / "output"
        self._mark = f"TMPDIR={directory}".encode()
        self.port, *self._ports = free_ports(9)
        self._environ = {
            **{key: one for key, one in os.environ.items() if not key.startswith("DISTROML_")},
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "XDG_CACHE_HOME": str(directory / ".cache"),
            "XDG_STATE_HOME": str(directory / ".local" / "state"),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "DISTROML_CREDENTIALS_FILE": os.environ["DISTROML_CREDENTIALS_FILE"],
            "DISTROML_HTTP": f"127.0.0.1:{self.port}",  # in place of the default port
            "DISTROML_URL": f"http://127.0.0.1:{self.port}",
        }

    def paste(self, *blocks: str, status: int = 0) -> str:
        """Run the blocks up to the first command that fails; returns all output."""
        script = "".join(blocks)
        ports = dict(zip(sorted({*ADDRESS.findall(script)}), self._ports, strict=False))
        script = ADDRESS.sub(lambda address: f"127.0.0.1:{ports[address[0]]}", script)
        with self._output.open("w") as output:
            try:
                done = subprocess.run(
                    ["bash", "-ec", script],
                    cwd=self.clone,
                    env=self._environ,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    timeout=RUN_TIMEOUT_S,
                )
            finally:
                print(self._output.read_text())
        assert done.returncode == status
        return self._output.read_text()

    def processes(self) -> list[int]:
        """All that were started from here: workers have their own sessions, and outlive a node."""
        found = []
        for environ in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if self._mark in environ.read_bytes().split(b"\0"):
                    found.append(int(environ.parent.name))
        return found

    def left_running(self) -> list[int]:
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        while (found := self.processes()) and time.monotonic() < deadline:
            time.sleep(0.2)
        return found

    def close(self) -> None:
        while found := self.processes():
            for pid in found:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)
        for log in self.clone.glob("node*.log"):
            print(f"{log.name}:\n{log.read_text()}")


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    with (
        scratch_directory() as directory,
        contextlib.closing(Terminal(Path(directory))) as opened,
    ):
        yield opened


def _blocks(page: str) -> list[str]:
    found = re.findall(r"^```bash\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)
    return [block for block in found if block != INSTALL]


def test_the_readme_trains_recovers_and_leaves_nothing_running(terminal: Terminal) -> None:
    output = terminal.paste(*_blocks("README.md"))
    assert "step 500: loss" in output
    assert "checkpoint.pt" in output
    assert re.search(r"resuming after step \d+", output)
    assert "SIGKILL" in output
    assert not terminal.left_running()


def _one(pattern: str, output: str) -> str:
    """What the pattern's group matches, which must be the same wherever it is found."""
    found = {*re.findall(pattern, " ".join(output.split()))}
    assert len(found) == 1, (pattern, output)
    return str(found.pop())


def _epochs(output: str) -> list[int]:
    return [int(epoch) for epoch in re.findall(r"\bepoch (\d+): loss", output)]


def test_every_run_of_the_tutorial_ends_with_the_same_weights(terminal: Terminal) -> None:
    output = terminal.paste(*(f"{block}echo {END_OF_BLOCK}\n" for block in _blocks(TUTORIAL)))
    plain, _, killed, drilled, protected, stopped, continued, report, two_hosts, with_spare, *_ = (
        output.split(END_OF_BLOCK)
    )
    finished = (plain, killed, protected, continued, two_hosts, with_spare)
    assert len({_one(r"weights: (\w{16})", run) for run in finished}) == 1
    assert _epochs(plain) == _epochs(two_hosts) == [*range(1, 9)]
    assert "distroml-run: dashboard at http://" in plain

    for run in (killed, protected):
        assert re.search(r"rank 1 on host \S+ was killed by SIGKILL", run)
    assert _epochs(killed).count(1) == 2
    assert re.search(r"^Proved .*^Stored .*^RECOVERED", drilled, re.MULTILINE | re.DOTALL)
    for run in (protected, with_spare):
        assert _epochs(run).count(1) == 1
        assert int(_one(r"training again from step (\d+)", run)) > 50  # in the third epoch
    resumed = int(_one(r"training again from step (\d+)", protected))
    assert int(_one(r"a failure after step (\d+)", protected)) - resumed <= 10

    assert "exit code 1" in stopped
    step = _one(r"the same command continues from step (\d+)", stopped)
    assert _one(r"the state of step (\d+) comes from", continued) == step
    assert min(_epochs(continued)) > 3
    assert {*_epochs(stopped), *_epochs(continued)} == {*range(1, 9)}
    assert re.search(r"2 runs continued one state up to step 200, .* no step repeated", report)
    assert re.search(rf"run 1, .* steps 0 to {step} in .*; was ended by SIGTERM", report)
    assert re.search(rf"run 2, .* steps {step} to 200 in .*; completed", report)
    assert report.strip().endswith(".html")

    assert not terminal.left_running()
    assert not list(terminal.clone.glob("*.*"))
    assert not list(terminal.clone.parent.glob("tmp.*"))
    assert list(terminal.clone.parent.glob(".local/state/distroml/records/*"))


def test_the_first_cluster_survives_its_kills_and_cleans_up(terminal: Terminal) -> None:
    output = terminal.paste(*_blocks(CLUSTER))
    assert "SIGKILL" in output
    calm, crash = re.findall(r"state_digest: (\w+)", output)
    assert calm == crash
    assert re.search(r"^[bc], term \d+", output, re.MULTILINE)
    assert not terminal.left_running()
    assert not list(terminal.clone.glob("*.*"))


@pytest.mark.parametrize(
    ("page", "call", "status"), [("README.md", "", 0), (CLUSTER, "start a\n", 1)]
)
def test_the_wait_ends_with_the_reason_if_the_node_cannot_start(
    terminal: Terminal, page: str, call: str, status: int
) -> None:
    start = next(block for block in _blocks(page) if "distroml-node" in block)
    with socket.create_server(("127.0.0.1", terminal.port)):
        output = terminal.paste(start, call, status=status)
    assert "in use" in output
    assert str(terminal.port) in output
    assert not terminal.left_running()
