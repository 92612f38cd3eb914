"""Runs a script under ``distroml-run`` on hollow GPUs, and injects a fault at one of its steps."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from textwrap import dedent

import pytest

from tests.hollow import Host, Network
from tests.hollow.building import python
from tests.launcher.launches import OURS, story_in, until

ONE_HOST, TWO_HOSTS = "one-host", "two-hosts"
"""Two ranks run on one host, or on two hosts with a third as the spare."""
FAULTS = {
    "ecc-error": Host.break_gpu,
    "lost-gpu": Host.lose_gpu,
    "dead-link": lambda host, gpu: host.fail_link(),
    "dead-peer": Host.kill_in_collective,
    "endless-collective": Host.stall,
}
UNDISTURBED = "undisturbed"
BROKEN_GPU = ("ecc-error", "lost-gpu")
FAULT_STEP = 3
STALL_TIMEOUT_S = 20
WAIT_S = 280
"""The limit on each wait. Every start of a rank imports torch's CUDA build, and a run may need several in a row."""
PRELUDE = f"""\
import datetime
SHARED = Path(os.environ["SHARED"])
TIMEOUT = datetime.timedelta(seconds=int(os.environ["TIMEOUT_S"]))
def begin_step(step):
    say(f"rank {{rank}} begins step {{step}} in process {{os.getpid()}}")
    if step == {FAULT_STEP}:
        (SHARED / f"waits-{{rank}}").touch()
        wait_for(SHARED / "go")
"""
"""What a script has beyond the prelude of `tests.launcher.launches`.

It passes ``TIMEOUT`` to its process group, keeps its saves in ``SHARED``, and calls ``begin_step`` in each step.
"""

matrix = pytest.mark.parametrize(
    ("hosts", "fault"),
    [(hosts, fault) for hosts in (ONE_HOST, TWO_HOSTS) for fault in (UNDISTURBED, *FAULTS)],
)


class Run:
    """The launchers of a script with two ranks. A fault hits the GPU, the host or the process of rank 1."""

    def __init__(
        self, launch, port, directory: Path, line, script, hosts, fault, *, by=OURS, env=None
    ):
        self.network, self.fault = Network(directory / "network"), fault
        self.shared = directory / "shared"
        self.shared.mkdir()
        count, gpus = (1, 2) if hosts == ONE_HOST else (3, 1)
        self.hosts = [Host(directory / f"host-{at}", gpus, self.network) for at in range(count)]
        # Only a collective that never ends may need the timeout; no other test waits that long.
        timeout_s = STALL_TIMEOUT_S if fault == "endless-collective" else 4 * WAIT_S
        common = {"SHARED": str(self.shared), "TIMEOUT_S": str(timeout_s), "OMP_NUM_THREADS": "1"}
        place = f"--nnodes {2 // gpus} --nproc-per-node {gpus} --master-addr 127.0.0.1 --master-port {port}"
        self.launchers = [
            launch(
                f"{place} --node-rank {at} {line}",
                PRELUDE + dedent(script),
                by=by,
                python=python(),
                env=host.environ() | common | (env or {}),
            )
            for at, host in enumerate(self.hosts)
        ]

    @property
    def out(self) -> str:
        return "".join(launcher.out for launcher in self.launchers)

    @property
    def err(self) -> str:
        return "".join(f"--- host {at}\n{run.err}" for at, run in enumerate(self.launchers))

    @property
    def story(self) -> str:
        return story_in(self.err)

    def reaches_fault_step(self) -> None:
        """Wait until both ranks wait before `FAULT_STEP`, and the spare has joined."""

        def is_there():
            assert all(launcher.process.poll() is None for launcher in self.launchers), self.err
            has_spare = len(self.launchers) == 1 or "is a spare" in self.err
            return has_spare and len(list(self.shared.glob("waits-*"))) == 2

        self._until(is_there)

    def has_warm_spare(self) -> None:
        """Wait until the third host has rehearsed as rank 1, on its own GPU."""
        self.reaches_fault_step()
        with self.launchers[2].client() as client:

            def readiness():
                spares = filter(None, (worker["spare"] for worker in client.workers()["workers"]))
                return [(spare["rank"], spare["readiness"]) for spare in spares]

            self._until(lambda: readiness() == [(1, "warm")])

    def disturb(self) -> None:
        """Inject the fault before `FAULT_STEP`, and let the ranks go on."""
        self.reaches_fault_step()
        if self.fault != UNDISTURBED:
            FAULTS[self.fault](*self.gpu_of_rank_1)
        (self.shared / "go").touch()

    @property
    def gpu_of_rank_1(self) -> tuple[Host, int]:
        return (self.hosts[0], 1) if len(self.hosts) == 1 else (self.hosts[1], 0)

    @property
    def can_continue(self) -> bool:
        """Whether two working GPUs are left after the fault."""
        return len(self.hosts) > 1 or self.fault not in BROKEN_GPU

    def ends(self) -> None:
        """Wait for all launchers, which must succeed if they can continue, and must otherwise name the broken GPU.

        No process may have opened a context on a second GPU.
        """
        self._until(lambda: None not in [launcher.process.poll() for launcher in self.launchers])
        codes = {launcher.process.returncode for launcher in self.launchers}
        assert codes == {0 if self.can_continue else 1}, self.out + self.err
        if not self.can_continue:
            assert "GPU 1" in self.story.rpartition("cause:")[2], self.err
        gpus = defaultdict(set)
        for call in self.network.calls("context"):
            gpus[call.pid].add(call.gpu)
        assert {len(used) for used in gpus.values()} == {1}, self.network.calls("context")

    def steps(self, rank: int) -> list[list[int]]:
        """Return the steps that each process of a rank has begun. A spare's processes come last."""
        steps = defaultdict(list)
        for line in self.out.splitlines():
            if line.startswith(f"rank {rank} begins step "):
                words = line.split()
                steps[words[-1]].append(int(words[4]))
        return list(steps.values())

    def _until(self, holds) -> None:
        try:
            until(holds, WAIT_S)
        except AssertionError as error:
            raise AssertionError(self.out + self.err) from error
