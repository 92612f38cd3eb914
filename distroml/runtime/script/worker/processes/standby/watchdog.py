"""Keeps a rehearsal from costing the ranks their time or their memory."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

from distroml.common.host.capacity import Capacity
from distroml.common.host.memory import claims
from distroml.common.host.process_tree import cleaner_of, state_of
from distroml.common.text.quantities import duration
from distroml.common.wakeups import until_calm_round_s
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.worker.processes.descendants import send
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.processes.standby import room
from distroml.runtime.script.worker.processes.standby.pacing import Meter, balance_after, pause_s
from distroml.runtime.script.worker.processes.standby.stopping import Stopper, held_lock

LOOK_S: Final = 0.2
FILLING_BYTES_PER_S: Final = 10e9
"""How fast ranks may fill the memory. A process at rest is looked at only as often as they could use up the room."""
WEIGH_S: Final = 10.0
"""The interval at which the memory of several processes is measured, which takes long."""
ALONE: Final = 2
"""The number of processes of a rehearsal that has no child but its guard."""
MAX_RUN_S: Final = 3600.0
"""The time that a rehearsal may take, without that in which it stands still."""
MAX_LOCKED_S: Final = 30.0
"""How long a rehearsal may run beyond its budget because it holds a lock."""


class Watchdog:
    """The thread that paces one rehearsal, and kills it if need be. The worker's main thread may be blocked for long.

    Args:
        before_kill: is called on that thread, with the pid of the process.
    """

    def __init__(
        self,
        program: Program,
        limits: Capacity,
        needs: room.Needs,
        *,
        is_paced: bool,
        before_kill: Callable[[int], None],
    ) -> None:
        self._program, self._limits, self._needs = program, limits, needs
        self._directory, self._before_kill = program.generation_lock.directory, before_kill
        self._ranks = int(program.launch.environment.get("WORLD_SIZE", 1))
        self._meter, self._stopper = Meter(limits.quota) if is_paced else None, Stopper()
        self._balance_s = self._ran_s = self._locked_s = 0.0
        self._weighed_s = self._paused_until_s = -math.inf
        self._pause_s = LOOK_S
        self.held_bytes = 0
        """The private memory of the process and its descendants."""
        self.obstacle: Obstacle | None = None
        """Why the process was killed, if it was."""
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="rehearsal", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Let the process run freely from now on."""
        self._is_closed.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while not (obstacle := self._look()):
                if self._is_closed.wait(self._pause_s):
                    return
        except OSError as error:
            obstacle = NotWarm.NOT_PACED(error=error.strerror)
        finally:
            self._stopper.resume()
        self.obstacle = obstacle
        self._kill()

    def _look(self) -> Obstacle | None:
        """Pace the process, and return why it must end, if so."""
        now_s, is_warm = time.monotonic(), self._program.is_warm
        # Reading /proc for each thread takes the ranks' time too, so a process at rest is left alone.
        pids = [] if is_warm or now_s < self._paused_until_s else self._program.tree()
        if 0 < len(pids) <= ALONE or now_s - self._weighed_s >= WEIGH_S:
            self._weighed_s, self.held_bytes = now_s, room.tree_bytes(self._program.pid)
        if claims.is_revoked(self._directory):
            return NotWarm.MEMORY_REVOKED()
        room_bytes = room.room_bytes(self._limits)
        if obstacle := room.why_give_way(self._needs, self.held_bytes, room_bytes):
            return obstacle
        safe_s = (room_bytes - self._needs.headroom_bytes) / FILLING_BYTES_PER_S
        self._pause_s = LOOK_S if pids else min(max(LOOK_S, safe_s), until_calm_round_s(now_s))
        if is_warm:
            self._stopper.resume()
        if not pids:
            return None
        self._ran_s += 0 if self._stopper.has_stopped else LOOK_S
        if self._ran_s > MAX_RUN_S:
            return NotWarm.ENDLESS_SETUP(time=duration(MAX_RUN_S))
        return None if self._meter is None else self._pace(self._meter, pids)

    def _pace(self, meter: Meter, pids: list[int]) -> Obstacle | None:
        lap = meter.lap(pids)
        self._balance_s = balance_after(
            self._balance_s, lap, ranks=self._ranks, cpus=self._limits.cpus
        )
        if self._balance_s >= 0:
            self._stopper.resume()
            self._locked_s = 0.0
        elif not self._stopper.stop(pids):  # no child has been missed by the last stop
            self._paused_until_s = time.monotonic() + pause_s(self._balance_s, ranks=self._ranks)
        # Look for locks only after the stop, or it could take one in between.
        elif path := held_lock(pids, self._directory.resolve()):
            self._stopper.resume()
            self._locked_s += lap.length_s
            if self._locked_s > MAX_LOCKED_S:
                return NotWarm.LOCK_WHILE_PAUSED(path=path)
        return None

    def _kill(self) -> None:
        pids = [pid for pid in self._program.tree() if not cleaner_of(pid)]
        self._before_kill(self._program.pid)
        self._program.stop_yielding()
        send(pids, signal.SIGKILL)
        deadline_s = time.monotonic() + claims.GIVE_WAY_S
        while any(state_of(pid) not in ("", "Z") for pid in pids) and time.monotonic() < deadline_s:
            time.sleep(claims.POLL_S)
        claims.withdraw(self._directory)
