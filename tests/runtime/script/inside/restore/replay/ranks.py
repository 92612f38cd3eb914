"""Real script processes behind real relays; the test plays their workers and the cluster."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import torch.distributed as c10d

from distroml.runtime.control.messages import Join, Rendezvous, RendezvousKeys
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.script.worker.survivors.relay import Relay
from distroml.spec import convert_spec
from tests.warm.client import ROOT

KILLS = int(os.environ.get("KILLS", "3"))
TIMEOUT_S = 270.0 + 10 * KILLS
"""The time limit of one generation. More kills make a run longer, and the undisturbed run is a single generation."""
LOOK_S = 0.005
MAX_GENERATIONS = 8
"""Beside those that kills cause."""
RESTART = "no recovery in place"


class Forkserver:
    """Has imported torch and ``modules``, so that a script starts at once."""

    def __init__(self, modules: Sequence[str] = (), environ: Mapping[str, str] = {}) -> None:
        own = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PYTHONPATH": str(ROOT)}
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.runtime.script.inside.restore.replay.forkserver",
                *modules,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | own | dict(environ),
            cwd=ROOT,
            text=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def fork(self, **request: object) -> int:
        assert self._process.stdin
        assert self._process.stdout
        print(json.dumps(request), file=self._process.stdin, flush=True)
        while not (line := self._process.stdout.readline()).strip().isdigit():
            assert line, "the forkserver has ended"
        return int(line)


class _Seat:
    """A worker and its present script."""

    def __init__(self, relay: Relay, control: Path) -> None:
        self.relay, self._control = relay, control
        self.pid, self._was_killed = 0, False

    @property
    def exit_code(self) -> int | None:
        with suppress(FileNotFoundError):
            code = int(os.readlink(self._control / f"exit {self.pid}"))
            return 0 if code < 0 and self.relay.done_pid and self._was_killed else code
        return None

    @property
    def alive(self) -> bool:
        return bool(self.pid) and self.exit_code is None

    @property
    def has_stepped(self) -> bool:
        return (self._control / f"stepped {self.pid}").exists()

    def kill(self) -> None:
        if self.alive:
            self._was_killed = True
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


class Ranks:
    """A job of a script, whose working directory is ``folder``.

    Args:
        in_place: False: with plain torch.
    """

    def __init__(
        self,
        server: Forkserver,
        folder: Path,
        size: int,
        script: str | Path,
        *argv: str,
        environ: Mapping[str, str] = {},
        in_place: bool = True,
    ) -> None:
        self.folder, self._control = folder, folder.with_name(f"{folder.name}.control")
        for one in (folder, self._control):
            one.mkdir(parents=True, exist_ok=True)
        (self._control / "log").touch()
        self._server, self._argv = server, [str(script), *argv]
        self._environ, self._in_place = environ, in_place
        spec = convert_spec(
            {"script": "python train.py", "resources": {"workers": size}, "in_place": True}
        )
        self._news = threading.Event()
        relays = [Relay(self, self._news.set, self._control, spec) for _ in range(size)]
        self._seats = [_Seat(relay, self._control) for relay in relays]
        self.generation = self.started = self.kills = 0
        self.restarts = 0
        """Generations after the first in which no process had survived."""
        self.resumed: list[int | None] = []
        """The steps that were complete at each recovery in place."""
        self.reported: list[int] = []
        """The highest step that a rank had reported by the end of each generation."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for seat in self._seats:
            self._clear(seat)

    @property
    def log(self) -> str:
        return (self._control / "log").read_text(errors="replace")

    def send(self, message: Rendezvous, /) -> None:
        for seat in self._seats:
            seat.relay.take(RendezvousKeys(keys={message.key: message.value}))

    def trap(self, rank: int, place: str) -> None:
        (self._control / f"trap {rank} {place}").touch()

    def finish(self, *, kills: int = 0, seed: int = 0, within_s: float = 0.1) -> None:
        """Live through generations until all scripts have ended well.

        Args:
            kills: at most so many, each at a random moment ``within_s`` after the ranks have made a new step.
        """
        chance = random.Random(seed)
        most = MAX_GENERATIONS + kills + len(self._traps())
        while True:
            victim = chance.randrange(len(self._seats)) if self.kills < kills else None
            if set(self.live_a_generation(victim, chance.uniform(0, within_s))) == {0}:
                break
            assert self.generation < most, self.log
        assert not self._traps(), f"{self._traps()} have not sprung:\n{self.log}"

    def live_a_generation(self, victim: int | None = None, after_s: float = 0) -> list[int | None]:
        """Until all scripts have ended, or one has failed. Returns their exit codes."""
        self.generation += 1
        has_survivors = any(seat.alive for seat in self._seats)
        self.restarts += self.generation > 1 and not has_survivors
        store = c10d.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        for rank, seat in enumerate(self._seats):
            join = self._join(rank)
            seat.relay.take(join)
            if not seat.alive:
                self._start(seat, rank, store.port)
            seat.relay.begin(join)
        if victim is not None:
            self._kill_later(self._seats[victim], after_s)
        self._await("the end of the generation", self._is_over)
        codes = [seat.exit_code for seat in self._seats]
        reports = [seat.relay.progress for seat in self._seats]
        self.reported.append(max((one.step for one in reports if one), default=0))
        marks = [one.relay.progress.marks for one in self._seats if one.relay.progress]
        if has_survivors:
            self.resumed += [one.resume_step for one in marks if one and one.restored_at][:1]
        relays = [seat.relay for seat in self._seats]

        def have_left() -> bool:
            parked = [one.await_parked(self.generation, 0) or not one.attached for one in relays]
            return all(parked) or any(one.restarting for one in relays)

        self._await("the survivors to park", have_left)
        restarts = any(one.restarting for one in relays)
        for seat in self._seats:
            if restarts or not seat.relay.attached or not seat.alive:
                self._clear(seat)
        return codes

    def _kill_later(self, victim: _Seat, after_s: float) -> None:
        def has_stepped(seat: _Seat) -> bool:
            marks = seat.relay.progress and seat.relay.progress.marks
            return bool(marks and marks.stepped_at)

        self._await("a step", lambda: self._is_over() or all(map(has_stepped, self._seats)))
        ends_s = time.monotonic() + after_s
        self._await("the moment", lambda: self._is_over() or time.monotonic() >= ends_s)
        if not self._is_over() and all(seat.relay.attached for seat in self._seats):
            self.kills += 1
            victim.kill()

    def _traps(self) -> list[str]:
        return [one.name for one in self._control.glob("trap *")]

    def _join(self, rank: int) -> Join:
        return Join(
            generation=self.generation,
            rank=rank,
            local_rank=rank,
            world_size=len(self._seats),
            checkpoint=None,
            host="127.0.0.1",
        )

    def _start(self, seat: _Seat, rank: int, port: int) -> None:
        self._clear(seat)
        self.started += 1
        size = len(self._seats)
        told = {
            "RANK": rank,
            "LOCAL_RANK": rank,
            "WORLD_SIZE": size,
            "LOCAL_WORLD_SIZE": size,
            "GROUP_RANK": 0,
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": port,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "TORCHELASTIC_RUN_ID": "job",
            "DISTROML_JOB_ID": "job",
            "DISTROML_IN_PLACE": int(self._in_place),
            "GLOO_SOCKET_IFNAME": "lo",
            "TRAPS_FOLDER": self._control,
            ADDRESS_VARIABLE: seat.relay.address,
            **self._environ,
        }
        seat.pid = self._server.fork(
            control=str(self._control),
            folder=str(self.folder),
            argv=self._argv,
            environ={name: str(value) for name, value in told.items()},
            in_place=self._in_place,
        )

    def _clear(self, seat: _Seat) -> None:
        seat.kill()
        self._await("a killed script to end", lambda: not seat.alive)
        seat.pid = 0
        seat.relay.forget()

    def _is_over(self) -> bool:
        codes = [seat.exit_code for seat in self._seats]
        relays = [seat.relay for seat in self._seats]
        has_left = any(one.restarting for one in relays) or all(one.broken for one in relays)
        return has_left or any(codes) or None not in codes

    def _await(self, what: str, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline_s, f"waited in vain for {what}:\n{self.log}"
            self._news.wait(LOOK_S)
            self._news.clear()
