"""Real script processes behind real relays; the test plays their workers and the cluster."""

from __future__ import annotations

import json
import os
import threading
import time
from pathlib import Path
from typing import Any

from distroml.runtime.control.messages import Join, Rendezvous, RendezvousKeys, Vacate
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.survivors.relay import Relay
from distroml.spec import convert_spec
from tests.standin import Host
from tests.warm.client import ROOT, Forked, fork

TIMEOUT_S = 120.0
LOOK_S = 0.02
MAX_GENERATIONS = 30


class Seat:
    """A worker and its present script."""

    def __init__(self, relay: Relay) -> None:
        self.relay = relay
        self.process: Forked | None = None

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def clear(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait(TIMEOUT_S)
        self.process = None
        self.relay.detach()


class Ranks:
    """A job of a function of ``scripts``, with further ``fields`` of a specification.

    Args:
        on_gpus: each rank has a stand-in for one.
    """

    def __init__(
        self, folder: Path, size: int, *script: str, on_gpus: bool = False, **fields: Any
    ) -> None:
        spec = convert_spec({"script": "python train.py", "resources": {"workers": size}, **fields})
        self.folder, self._script = folder, script
        self._gpus = Host(folder / "host", size).environ(ROOT) if on_gpus else {}
        self._news = threading.Event()
        self._all = [
            Seat(Relay(self, self._news.set, folder / str(rank), spec)) for rank in range(size)
        ]
        self.seats = list(self._all)
        """The seats in the rank order of the next generation."""
        self.generation = self.started = 0
        self.resumed: list[tuple[int | None, str]] = []
        """Step and source of each generation that got so far."""

    def send(self, message: Rendezvous, /) -> None:
        for seat in self.seats:
            seat.relay.take(RendezvousKeys(keys={message.key: message.value}))

    def trap(self, rank: int, place: str) -> None:
        (self.folder / f"trap {rank} {place}").touch()

    def finish(self) -> list[Any]:
        """What the script returns on each rank, after as many generations as it takes."""
        while not all(ends := self.live_a_generation()):
            assert self.generation < MAX_GENERATIONS, self._log()
        assert not list(self.folder.glob("trap *")), "a trap has not sprung"
        assert all("result" in end for end in ends), self._log()
        return [end["result"] for end in ends]

    def live_a_generation(self, *, vacate: bool = False) -> list[dict[str, Any]]:
        """Run until all scripts exit or one fails, and return the outcome of each so far."""
        self.generation += 1
        joins = [self._join(rank) for rank in range(len(self.seats))]
        for seat, join in zip(self.seats, joins, strict=True):
            seat.relay.take(join)
            if vacate:
                seat.relay.take(Vacate(generation=self.generation))
            if not seat.relay.keeps(join):
                self._start(seat, join)
        self._await("all scripts to be in their loops", self._are_attached)
        for seat, join in zip(self.seats, joins, strict=True):
            seat.relay.begin(join)
        self._await("the end of the generation", self._is_over)
        ends = [self._end_of(seat) for seat in self.seats]
        for seat in self.seats:
            if not seat.relay.await_parked(self.generation, TIMEOUT_S):
                seat.clear()
        marks = [seat.relay.progress.marks for seat in self.seats if seat.relay.progress]
        self.resumed += [(mark.resume_step, mark.source) for mark in marks if mark and mark.source][
            :1
        ]
        return ends

    def close(self) -> None:
        for seat in self._all:
            seat.clear()

    def _join(self, rank: int) -> Join:
        return Join(
            generation=self.generation,
            rank=rank,
            local_rank=rank,
            world_size=len(self.seats),
            checkpoint=None,
            host="127.0.0.1",
        )

    def _start(self, seat: Seat, join: Join) -> None:
        seat.clear()
        self.started += 1
        told = {
            "RANK": str(join.rank),
            "LOCAL_RANK": str(join.local_rank),
            "WORLD_SIZE": str(join.world_size),
            "GLOO_SOCKET_IFNAME": "lo",
            ADDRESS_VARIABLE: seat.relay.address,
            **torchrun_env.defaults(join, None, has_accelerator=bool(self._gpus)),
            **self._gpus,
        }
        command = [
            "python",
            "-m",
            "tests.runtime.script.inside.elastic.scripts",
            str(self.folder),
            *self._script,
        ]
        with (self.folder / "log").open("ab") as log:
            seat.process = fork(command, log.fileno(), log.fileno(), os.environ | told)

    def _end_of(self, seat: Seat) -> dict[str, Any]:
        assert seat.process is not None
        path = self.folder / f"end {seat.process.pid}"
        return json.loads(path.read_text()) if not seat.alive and path.exists() else {}

    def _are_attached(self) -> bool:
        return all(seat.relay.attached or not seat.alive for seat in self.seats)

    def _is_over(self) -> bool:
        ends = [self._end_of(seat) for seat in self.seats if not seat.alive]
        # On GPUs the others learn of an error only from their agents.
        killed = any(not end or (self._gpus and "error" in end) for end in ends)
        return killed or all(seat.relay.broken or not seat.alive for seat in self.seats)

    def _await(self, what: str, condition: Any) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline_s, f"waited in vain for {what}:\n{self._log()}"
            self._news.wait(LOOK_S)
            self._news.clear()

    def _log(self) -> str:
        return (self.folder / "log").read_text()
