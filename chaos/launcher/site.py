"""The allocation that a schedule is played on: its hosts, names and launchers, and the history of what they did."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from chaos.cluster import CannotStart
from chaos.launcher import states
from chaos.launcher.hosts import TEMPORARY, Machine
from chaos.launcher.records import Exited, Launched, Listed, Record, Said, Saved, Searched
from chaos.launcher.schedule import BALLAST_MIB, OURS, STATE_DIR, Kind, Schedule
from chaos.launcher.scripts import gpu_probe, rank
from chaos.network import Network
from chaos.processes import environ_of
from chaos.scripts.witness import DIRECTORY
from chaos.storage import Disk

_JOINED = "dashboard at"
_DECODER = msgspec.json.Decoder(Record)


class Tail:
    """A reader of the whole lines that a file gains."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path, self._offset = path, 0

    def lines(self) -> list[bytes]:
        if self._path.stat().st_size == self._offset:
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\n")[:-1]
        self._offset += sum(len(line) + 1 for line in lines)
        return lines


class Launcher(msgspec.Struct):
    machine: Machine
    process: subprocess.Popen[bytes]
    output: Tail
    has_joined: bool


class Site:
    """The hosts of one play, which share a working folder.

    Args:
        product: a folder with a ``distroml`` package to use instead of the real one, if it exists.
    """

    def __init__(
        self, schedule: Schedule, program: str, folder: Path, network: Network, product: Path
    ) -> None:
        self.schedule, self.program = schedule, program
        self.control, self._work = folder / "control", folder / "work"
        for path in (self.control, self._work):
            path.mkdir(parents=True)
        self._folder, self._network = folder, network
        self._environ = environ_of(network.mark, {}) | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            DIRECTORY: str(self.control),
            "DISTROML_RUN_KEY": secrets.token_hex(32),
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
        }
        kinds = {fault.kind for fault in schedule.faults}
        self._has_gpus = bool(kinds & {Kind.DEVICE_ERROR, Kind.DEVICE_LOST})
        if self._has_gpus:
            (mocks := folder / "mocks").mkdir()
            shutil.copy(gpu_probe.__file__, mocks / "sitecustomize.py")
            self._environ["PYTHONPATH"] += f":{mocks}"
        if product.exists():
            self._environ["PYTHONPATH"] = f"{product}:{self._environ['PYTHONPATH']}"
        self.state_folder = Path(os.path.normpath(self._work / STATE_DIR))
        self.state_disk = Disk(f"chaos-{network.mark}-state", self.state_folder.parent, 12 * BALLAST_MIB)  # fmt: skip
        self._listed = Listed(at_s=0, whole=())
        if schedule.rehearses:
            self._environ["DISTROML_REHEARSE_AFTER"] = "0"
        if schedule.keeps_state:
            self._environ["DISTROML_DEADLINE_FILE"] = str(self.control / rank.DEADLINE)
        self.history: list[Record] = []
        self.machines: dict[int, Machine] = {}
        """The machines that have power, by slot."""
        self.launchers: dict[int, Launcher] = {}
        """The launchers that run, by slot."""
        self._addresses: dict[str, str] = {}
        self._testimony = Tail(self.control / rank.TESTIMONY)
        self._node_logs: dict[Path, tuple[Machine, BinaryIO]] = {}
        self._began_s, self._newest_save = time.monotonic(), 0

    def now(self) -> float:
        return round(time.monotonic() - self._began_s, 4)

    def tell_ranks(self, name: str, number: int) -> None:
        with (self.control / name).open("ab") as file:
            file.truncate(number)

    def mount(self) -> None:
        """Give the state directory a disk of its own. The hosts that boot afterwards see it."""
        self.state_disk.make()
        if not self.state_disk.own:
            raise CannotStart("the state directory's tmpfs cannot be mounted")

    async def boot(self, slot: int, name: str, hostname: str, port: str) -> Machine:
        """Boot a machine in a slot. It knows all published names, and knows that it has inherited the slot's name."""
        home = self._folder / "homes" / ("shared" if self.schedule.shared_home else port)
        machine = Machine(name, hostname, port, self._network, self._folder / "hosts", home)
        self.machines[slot] = machine
        await machine.boot(self._environ)
        machine.resolve(self._addresses | _names(slot, machine))
        if self._has_gpus:
            machine.add_gpus(self.schedule.ranks_per_host, self.control / (rank.LOST + name))
        return machine

    async def lose(self, slot: int, *, is_silent: bool = False) -> None:
        """Kill a slot's machine, so that its connections close, or silently."""
        self.launchers.pop(slot, None)
        machine = self.machines.pop(slot)
        if is_silent:
            await machine.plug(False)
        await machine.kill()
        await machine.plug(False)

    def publish(self, slots: Iterable[int]) -> None:
        """Let the names of these slots' machines resolve on all hosts."""
        for slot in slots:
            self._addresses |= _names(slot, self.machines[slot])
        for slot, machine in self.machines.items():
            machine.resolve(self._addresses | _names(slot, machine))

    def launch(self, slot: int) -> None:
        """Start a slot's launcher, unless it is a spare of the static backend, which torchrun does not have."""
        if self.program != OURS and self.schedule.static and slot >= self.schedule.most:
            return
        machine = self.machines[slot]
        log = machine.folder / f"launcher-{self.now():.0f}s.log"
        output, command = Tail(log), self.schedule.command(self.program, slot)
        process = machine.start(command, self._environ, self._work, log)
        self.launchers[slot] = Launcher(machine, process, output, self.program != OURS)
        self.history.append(Launched(at_s=self.now(), machine=machine.name, slot=slot))

    def observe(self) -> None:
        """Add to the history what has happened since the last call."""
        codes = {slot: launcher.process.poll() for slot, launcher in self.launchers.items()}
        for slot, code in codes.items():
            launcher = self.launchers[slot]
            self._listen(launcher)
            if code is not None:
                del self.launchers[slot]
                self.history.append(Exited(at_s=self.now(), machine=launcher.machine.name, code=code))  # fmt: skip
        for record in map(_DECODER.decode, self._testimony.lines()):
            self.history.append(replace(record, at_s=round(record.at_s - self._began_s, 4)))
            if isinstance(record, Saved):
                if record.step < self._newest_save:
                    self.search()
                self._newest_save = max(self._newest_save, record.step)
        if self.schedule.keeps_state or self.schedule.writes_states:
            self.list_states()

    def list_states(self) -> None:
        """Record a change in the state directory."""
        whole, unfinished = (
            tuple(sorted(set(map(states.step_of, found))))
            for found in states.list_states(self.state_folder)
        )
        listed = Listed(at_s=0, whole=whole, unfinished=unfinished)
        if listed != self._listed:
            self._listed = listed
            self.history.append(replace(listed, at_s=self.now()))

    def search(self) -> None:
        """Record the newest save below the working folder. The second pass finds one that was moved during the first."""
        at_s, steps = self.now(), [0]
        for _ in range(2):
            for folder, _, names in os.walk(self._work):
                for name in names:
                    with contextlib.suppress(OSError, ValueError):
                        content = Path(folder, name).read_bytes()
                        if content.startswith(rank.SAVE_HEADER):
                            steps.append(rank.parse_save(content)[0])
        self.history.append(Searched(at_s=at_s, newest=max(steps)))

    def keep_node_logs(self) -> None:
        """Copy the logs of the private nodes, which were opened before their launchers deleted them."""
        for machine, log in self._node_logs.values():
            with log, (machine.folder / "node.log").open("ab") as copy:
                copy.write(log.read())

    def _listen(self, launcher: Launcher) -> None:
        machine = launcher.machine
        for line in launcher.output.lines():
            if not line.startswith(b"distroml"):
                continue
            text = line.decode(errors="replace")
            self.history.append(Said(at_s=self.now(), machine=machine.name, text=text))
            launcher.has_joined |= _JOINED in text
            for path in set(machine.files(f"{TEMPORARY}/*/node.log")) - self._node_logs.keys():
                with contextlib.suppress(OSError):
                    self._node_logs[path] = machine, path.open("rb")


def slot_name(slot: int) -> str:
    """Return the host name of a slot's first machine, which stays an alias of its successors."""
    return f"node-{slot}"


def _names(slot: int, machine: Machine) -> dict[str, str]:
    return dict.fromkeys((machine.hostname, slot_name(slot)), machine.address)
