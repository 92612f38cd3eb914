"""Plays a plan under one launcher. The script waits at each of its points until the harness has done what is due there."""

from __future__ import annotations

import re
import tempfile
import threading
import time
from pathlib import Path

from chaos.files import composer, launching, site
from chaos.files.launching import PACKAGES, POLL_S, PRODUCT, SILENCE_S, TERMINAL, Hold, Interrupted
from chaos.files.neighbor import Neighbor
from chaos.files.plans import READY_STEP, STEPS, Kill, Loop, Place, Plan
from chaos.files.records import FOLDER, Exited, Looked, Readied, Record, Said, Saved, Struck, When
from chaos.files.scripts import pace
from chaos.launcher.schedule import OURS
from chaos.launcher.site import Tail
from chaos.processes import marked, own_mark
from distroml.common.host.process_tree import descendants_of, read_proc, state_of
from distroml.runtime.script.worker.processes.descendants import cpu_time_s

QUIET_S, NO_STANDBY_S = 0.4, 15.0
"""The time without any use of the CPU after which standby processes count as ready, and as absent."""
SLOW_POLL_S = 0.1
MAX_VISITS = 40
"""The limit on the second program's visits during one recovery."""
_REHEARSED = re.compile("are warm|no standby process")


class Play:
    """One run of a plan's script.

    Args:
        launcher: the path of ``distroml-run`` or torchrun.
        folder: the run's folder. Each play has its site at the same path in it, since some formats store paths.
    """

    def __init__(self, plan: Plan, launcher: Path, folder: Path, ending: threading.Event) -> None:
        self._plan, self._launcher, self._folder, self._ending = plan, launcher, folder, ending
        self._own, self._site = folder / launcher.name, folder / "site"
        self._own.mkdir()
        self._output = Tail(self._own / TERMINAL)
        self._neighbor = Neighbor(plan, self._site)
        self._kills, self._visits = list(plan.kills), set(plan.visits)
        self._holds: list[Hold] = []
        self._pids: dict[int, int] = {}
        self._awaits_standby = plan.awaits_standby and launcher.name == OURS
        self._failure: Kill | None = None
        """The failure from which the script has not yet come back to a step."""
        self._repeats = self._is_stopping = self._has_killed = False
        self._history: list[Record] = []

    def run(self) -> list[Record]:
        """Play to the end, and return the history. No process and no mount remains."""
        with (
            site.made(self._plan, self._site, self._own / "site"),
            tempfile.TemporaryDirectory(prefix="chaos-") as self._temporary,
        ):
            self._launch()
            try:
                code = self._follow()
                self._look(When.END, STEPS - 1)
            finally:
                launching.kill_all(self._process, self._own)
        return [*self._history, Exited(code=code)]

    def _launch(self) -> None:
        self._has_killed = False
        plan, words = self._plan, ["--standalone", "--local-addr=127.0.0.1"]
        if self._launcher.name == OURS:
            words += ["--in-place"] * (plan.loop is Loop.IN_PLACE)
            words += [f"--state-dir={self._own / 'state'}"] * plan.keeps_state
        variables = {
            composer.SITE: str(self._site),
            "PYTHONPATH": f"{self._folder / PRODUCT}:{self._folder / PACKAGES}",
            "TMPDIR": self._temporary,
            "DISTROML_REHEARSE_AFTER": "0" if plan.rehearses else "never",
        }
        command = [str(self._launcher), *words, f"--nproc-per-node={plan.ranks}", site.SCRIPT]
        self._process = launching.launch(command, self._site / Place.WORK, self._own, variables)

    def _follow(self) -> int | None:
        """Serve the script's points until the launcher ends. Return its exit code, or None if nothing happens any more."""
        heard_s = visited_s = time.monotonic()
        visits = 0
        while time.monotonic() - heard_s < SILENCE_S:
            code = self._process.poll()
            self._listen()
            if self._holds:
                self._serve(self._holds.pop(0))
                heard_s, visits = time.monotonic(), 0
            elif code is not None and self._is_stopping:
                self._is_stopping = False
                self._fail(self._kills.pop(0))
                self._launch()
            elif code is not None and self._has_killed and self._launcher.name != OURS:
                self._launch()  # with --max-restarts, Gloo may read the lost ranks' addresses, and hang
            elif code is not None:
                return code
            else:
                is_due = visits < MAX_VISITS and time.monotonic() - visited_s > SLOW_POLL_S
                if self._failure and self._plan.visits_failures and is_due:
                    self._history += self._neighbor.visit()
                    visited_s, visits = time.monotonic(), visits + 1
                self._sleep(POLL_S if time.monotonic() - heard_s < SLOW_POLL_S else 5 * POLL_S)
        return None

    def _listen(self) -> None:
        for line in filter(None, self._output.lines()):
            text = line.decode(errors="replace")
            if (hold := launching.hold_in(text)) is None:
                self._history.append(Said(text=text))
                continue
            self._pids[hold.rank] = hold.pid
            if hold.rank == 0:
                self._holds.append(hold)

    def _serve(self, hold: Hold) -> None:
        if hold.point == pace.SETUP and self._repeats:
            self._repeats = False
            self._kill(hold.pid)
            return
        name = Path(hold.path).name
        series = next((s.name for s in self._plan.series if name.startswith(s.name)), "")
        if hold.point == pace.STEP:
            self._before_step(hold.step)
        elif hold.point == pace.SAVED:
            entries = site.read(self._site / Place.WORK / hold.path, "")
            parts = {part: entry.content for part, entry in entries if entry.content != FOLDER}
            self._history.append(Saved(series=series, step=hold.step, parts=parts))
        kill = self._kills[0] if self._kills and not self._is_stopping else None
        if kill and (kill.step, kill.point, kill.series) == (hold.step, hold.point, series):
            self._strike(kill)
            if not (kill.rank or kill.ends_run):
                return
        launching.release(self._own)

    def _before_step(self, step: int) -> None:
        if self._failure:
            self._failure = None
            self._look(When.RECOVERED, step)
        if step in self._visits:
            self._visits.remove(step)
            self._history += self._neighbor.visit()
        self._look(When.STEP, step)
        if step == READY_STEP and self._awaits_standby:
            self._awaits_standby = False
            self._history.append(self._await_standby())
            self._look(When.READY, step)

    def _strike(self, kill: Kill) -> None:
        if kill.ends_run:
            self._is_stopping = True
            self._process.terminate()
            # The remaining steps take no time, so the script could finish before the signal reaches it.
            self._sleep(1.0)
            return
        self._fail(self._kills.pop(0))
        self._kill(self._pids[kill.rank])

    def _fail(self, kill: Kill) -> None:
        if self._plan.visits_failures:
            self._history += self._neighbor.visit()
        self._look(When.FAILURE, kill.step)
        self._history.append(Struck(kill=kill))
        self._failure, self._repeats = kill, kill.is_repeated

    def _kill(self, pid: int) -> None:
        for process in marked(own_mark()):
            if process.pid == pid and process.node == str(self._own):
                self._has_killed = process.kill()
                ends_s = time.monotonic() + SILENCE_S
                while process.alive and time.monotonic() < ends_s:
                    self._sleep(POLL_S)

    def _await_standby(self) -> Readied:
        """Wait until the script's further processes have all come to rest, and any rehearsal has had its outcome."""
        began_s = busy_s = time.monotonic()
        used_s, standbys = 0.0, 0
        while (now_s := time.monotonic()) - began_s < SILENCE_S and self._process.poll() is None:
            self._sleep(SLOW_POLL_S)
            self._listen()
            pids = set(filter(_runs_script, descendants_of(self._process.pid)))
            pids -= set(self._pids.values())
            standbys = max(standbys, len(pids))
            pids |= {child for pid in pids for child in descendants_of(pid)}
            if (total_s := cpu_time_s(pids)) != used_s or {"R", "D"} & set(map(state_of, pids)):
                used_s, busy_s = total_s, now_s
            said = (record.text for record in self._history if isinstance(record, Said))
            has_outcome = not self._plan.rehearses or any(map(_REHEARSED.search, said))
            is_complete = has_outcome and standbys >= self._plan.ranks
            if now_s - busy_s > (QUIET_S if is_complete else NO_STANDBY_S):
                return Readied(standbys=standbys, has_settled=is_complete)
        return Readied(standbys=standbys, has_settled=False)

    def _look(self, when: When, step: int) -> None:
        self._history.append(Looked(when=when, step=step, files=site.look(self._site)))

    def _sleep(self, seconds: float) -> None:
        if self._ending.wait(seconds):
            raise Interrupted


def _runs_script(pid: int) -> bool:
    return read_proc(Path(f"/proc/{pid}/cmdline")).endswith(f"\0{site.SCRIPT}\0".encode())
