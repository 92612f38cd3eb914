"""``bench launchers``: the start, the idle cost and the recoveries of ``distroml-run`` on 4 to 64 hosts, beside torchrun.

Each host is a set of namespaces with one rank, and one more host replaces a lost one. All share this machine's cores.
Under ``distroml-run`` that host is a spare. Under torchrun it starts at the moment of the loss, because with a waiting host
torchrun restarts its ranks again and again after any failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path

from msgspec import Struct

from bench.hosts import ring_script
from bench.hosts.usage import Usage, usage_by_host
from bench.launchers import stamps_in
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken, tail
from bench.table import Row, compare, median
from chaos.launcher.hosts import Machine
from chaos.network import Network, missing_for_namespaces
from chaos.processes import environ_of, own_mark
from distroml.common.host.capacity import meminfo
from distroml.common.text.sizes import size

OURS, PEER = "distroml-run", "torchrun"
COMMANDS = {OURS: OURS, PEER: f"env TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 {PEER} --max-restarts 10"}
"""All else is each launcher's default. Without the variable, a new host of torchrun never learns ``MASTER_ADDR``."""
ENDPOINT = "host00:27500"
START_TIMEOUT_S, RECOVERY_TIMEOUT_S, POLL_S = 600.0, 180.0, 0.2
OUR_HOST_BYTES, SCRIPT_BYTES = 220 * 2**20, 10 * 2**20
SIZES = (4, 8, 16, 32, 64)
MAX_HOSTS_PER_CORE = 16
"""With more, the imports of all hosts outlast the default ``read_timeout``, so both launchers get a longer one."""

Figures = dict[tuple[str, str], float]
"""The results of one run, by quantity and unit."""


class Scale(Struct, frozen=True, kw_only=True):
    """The repetitions of this benchmark, and its pauses."""

    rounds: int
    settling_s: float
    """The pause before a measurement or a fault, in which standby processes start and voters are added."""
    idle_s: float


FULL = Scale(rounds=2, settling_s=20.0, idle_s=20.0)
QUICK = Scale(rounds=1, settling_s=5.0, idle_s=5.0)


async def with_hosts(count: int, bench: Bench[Scale]) -> list[Row]:
    """Measure both launchers in turn on ``count`` hosts."""
    if missing := missing_for_namespaces():
        raise Broken(missing)
    await asyncio.to_thread(_check_memory, count + 1)
    runs: dict[str, list[Figures]] = {OURS: [], PEER: []}
    for number in range(bench.scale.rounds):
        for program, figures in runs.items():
            bench.say(f"{count} hosts, round {number + 1}: {program}")
            async with _booted(count + 1, bench.directory / f"{program}-{number}") as hosts:
                figures.append(await _measure(hosts, program, bench.scale, bench.say))
    rows = []
    for key in runs[OURS][0]:
        ours, peer = ([figures[key] for figures in runs[side] if key in figures] for side in (OURS, PEER))  # fmt: skip
        note = f"{PEER} recovered in {len(peer)} of {len(ours)} rounds" * (len(peer) < len(ours))
        rows.append(compare(f"{count} hosts: {key[0]}", key[1], "lower", ours=ours, peer_name=PEER, peer=peer, note=note))  # fmt: skip
    return rows


def _check_memory(hosts: int) -> None:
    """Raise ``Broken`` unless both launchers fit. Each torchrun imports torch, which takes twice as much with CUDA."""
    probe = "import torch.distributed.run; print(open('/proc/self/status').read().split('RssAnon:')[1].split()[0])"
    peer_bytes = 1024 * int(subprocess.check_output([sys.executable, "-c", probe], timeout=START_TIMEOUT_S))  # fmt: skip
    needed, free = hosts * max(OUR_HOST_BYTES, peer_bytes + SCRIPT_BYTES), meminfo()["MemAvailable"]
    if needed > free:
        raise Broken(f"{hosts} hosts need {size(needed)} of memory, and {size(free)} are free; choose sizes with --only")  # fmt: skip


async def _measure(hosts: _Hosts, program: str, scale: Scale, say: Say) -> Figures:
    figures = {("start to the first step", "s"): await hosts.start(program)}
    figures |= _spread("CPU time until then", "s", (its.cpu_s for its in hosts.usage().values()))
    if program == OURS:
        hosts.launch(hosts.spare)
    await asyncio.sleep(scale.settling_s)
    began_s, before = time.monotonic(), hosts.usage()
    await asyncio.sleep(scale.idle_s)
    idle_s, after = time.monotonic() - began_s, hosts.usage()
    pairs = [(before[name], its) for name, its in after.items()]
    figures |= _spread("idle CPU", "% of a core", (100 * (b.cpu_s - a.cpu_s) / idle_s for a, b in pairs))  # fmt: skip
    figures |= _spread("memory", "MiB", (its.memory_bytes / 2**20 for its in after.values()))
    figures |= _spread("received", "kB/s", ((b.received_bytes - a.received_bytes) / idle_s / 1000 for a, b in pairs))  # fmt: skip
    figures |= _spread("connections", "", (its.connections for its in after.values()))
    try:
        figures["a killed rank to the next step", "s"] = await hosts.kill_rank()
        await asyncio.sleep(scale.settling_s)
        figures["a lost host to the next step", "s"] = await hosts.lose_host()
    except Broken as error:
        if program == OURS:
            raise
        say(f"{program} has not recovered: {str(error).splitlines()[-1]}")
    return figures


def _spread(quantity: str, unit: str, by_host: Iterable[float]) -> Figures:
    values = list(by_host)
    return {
        (f"{quantity}, median host", unit): median(values),
        (f"{quantity}, busiest host", unit): max(values),
    }


class _Hosts:
    """The hosts of one run, which share a working folder and a home."""

    def __init__(self, network: Network, names: list[str], folder: Path) -> None:
        self._mark, self._work, self._ranks = network.mark, folder / "work", len(names) - 1
        self._work.mkdir(parents=True)
        (self._work / "stamps").touch()
        self.spare, self._command = names[-1], list[str]()
        self.machines = {name: Machine(name, name, name, network, folder, folder / "home") for name in names}  # fmt: skip
        self.environ = environ_of(network.mark, {}) | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "DISTROML_RUN_KEY": secrets.token_hex(32),
            "OMP_NUM_THREADS": "1",
        }
        self.launchers: dict[str, subprocess.Popen[bytes]] = {}

    def usage(self) -> dict[str, Usage]:
        return usage_by_host(self._mark)

    async def start(self, program: str) -> float:
        """Start all launchers but the spare's, and return the seconds until the first step."""
        line = f"{COMMANDS[program]} --nnodes {self._ranks} --rdzv-backend c10d --rdzv-endpoint {ENDPOINT} --rdzv-id bench"
        if self._ranks > MAX_HOSTS_PER_CORE * len(os.sched_getaffinity(0)):
            line += f" --rdzv-conf read_timeout={START_TIMEOUT_S:g}"
        self._command = [*line.split(), ring_script.__file__]
        began_s = time.monotonic()
        for name in list(self.machines)[:-1]:
            self.launch(name)
        return await self._first_step_s(began_s, START_TIMEOUT_S)

    def launch(self, name: str) -> None:
        machine = self.machines[name]
        self.launchers[name] = machine.start(self._command, self.environ, self._work, machine.folder / "log")  # fmt: skip

    async def kill_rank(self) -> float:
        """Return the seconds from a SIGKILL of a rank until the next step."""
        machine, pid = self._victim()
        if (process := machine.process(pid)) is None:
            raise Broken(f"the rank of {machine.name} has ended: {self._output(machine.name)}")
        began_s = time.monotonic()
        process.kill()
        return await self._first_step_s(began_s, RECOVERY_TIMEOUT_S)

    async def lose_host(self) -> float:
        """Return the seconds from the end of all processes of a host, whose connections close, until the next step."""
        machine, _ = self._victim()
        launcher, began_s = self.launchers.pop(machine.name), time.monotonic()
        if self.spare not in self.launchers:
            self.launch(self.spare)
        await machine.kill()
        launcher.wait()
        return await self._first_step_s(began_s, RECOVERY_TIMEOUT_S)

    def _victim(self) -> tuple[Machine, int]:
        """Return the host and pid of the last rank that is not at the endpoint, whose loss torchrun cannot survive."""
        places = ((self._work / f"rank-{rank}").read_text().split() for rank in reversed(range(self._ranks)))  # fmt: skip
        return next((self.machines[host], int(pid)) for host, pid in places if host not in ENDPOINT)

    async def _first_step_s(self, since_s: float, timeout_s: float) -> float:
        """Return the seconds until a new start of the script has made a step, or raise ``Broken``."""
        while time.monotonic() < since_s + timeout_s:
            for stamp in stamps_in(self._work / "stamps"):
                if stamp.step == 1 and stamp.at_s > since_s:
                    return stamp.at_s - since_s
            for name, launcher in self.launchers.items():
                if launcher.poll() is not None:
                    raise Broken(f"the launcher of {name} has exited: {self._output(name)}")
            await asyncio.sleep(POLL_S)
        raise Broken(f"{self._output('host00')}\nno step came in {timeout_s:g} s")

    def _output(self, name: str) -> str:
        return tail((self.machines[name].folder / "log").read_text(errors="replace"))


@contextlib.asynccontextmanager
async def _booted(count: int, folder: Path) -> AsyncIterator[_Hosts]:
    names = [f"host{number:02}" for number in range(count)]
    async with contextlib.AsyncExitStack() as stack:
        network = Network(own_mark(), names)
        stack.push_async_callback(network.tear_down)
        await network.set_up()
        hosts = _Hosts(network, names, folder)
        stack.callback(lambda: [launcher.wait() for launcher in hosts.launchers.values()])
        for machine in hosts.machines.values():
            stack.push_async_callback(machine.kill)
            await machine.boot(hosts.environ)
            machine.resolve(network.addresses)
        yield hosts


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {str(count): partial(with_hosts, count) for count in SIZES}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run the sizes in ``only``, or else all, or the smallest if ``quick``. Return the rows and each failed size's message."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(
        PARTS, only or tuple(PARTS)[: 1 if quick else None], scale, directory, say
    )
