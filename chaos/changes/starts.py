"""Follows one call of a launcher, step by step, and ends it as a link says."""

from __future__ import annotations

import json
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from chaos.changes import composer
from chaos.changes.plans import Ending, Link, Setting
from chaos.changes.records import Heard
from chaos.changes.site import Site
from chaos.files import launching
from chaos.files.launching import POLL_S, PRODUCT, SILENCE_S, TERMINAL, TICKET, Hold, Interrupted
from chaos.files.scripts import pace
from chaos.launcher.site import Tail
from chaos.launcher.states import list_states

PROGRAMS = Path(sys.executable).parent
SLOW_STEP_S = 1.0
"""The length of a step while a signal is on its way. The steps take no time, so the script would outrun it."""
LOST_STEPS = 8
"""How many steps before a kill the state is asked for. Several checkpoints rotate in between."""


class Launch:
    """One call of a launcher on the script of a site.

    Args:
        link: says how the run is ended. With None, it may finish.
        ending: interrupts the harness when it is set.
    """

    def __init__(
        self, site: Site, setting: Setting, link: Link | None, ending: threading.Event
    ) -> None:
        self._site, self._setting, self._link, self._ending = site, setting, link, ending
        self._output = Tail(site.own / TERMINAL)
        self._output.lines()  # those of earlier starts
        self._outage = site.own / f"{TICKET}{composer.OUTAGE}"
        self._states = self._whole_states()
        self._has_asked = False
        self._heard = Heard()

    def run(self, program: str, options: Sequence[str], variables: Mapping[str, str]) -> Heard:
        """Run the launcher until it ends or falls silent. No process remains."""
        site, setting = self._site, self._setting
        words = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={site.script.ranks}"]
        words += ["--max-restarts=0", *options, *composer.arguments(site.script, setting)]
        with tempfile.TemporaryDirectory(prefix="chaos-") as temporary:
            paths = {"PYTHONPATH": f"{site.own / PRODUCT}:{site.packages}", "TMPDIR": temporary}
            self._process = launching.launch(
                [PROGRAMS / program, *words],
                site.project(setting),
                site.own,
                composer.variables(setting) | paths | dict(variables),
            )
            try:
                self._heard.code = self._follow()
            finally:
                launching.kill_all(self._process, site.own)
                self._outage.unlink(missing_ok=True)
        return self._heard

    def _follow(self) -> int | None:
        heard_s = time.monotonic()
        while time.monotonic() - heard_s < SILENCE_S:
            code = self._process.poll()
            for line in filter(None, self._output.lines()):
                text = line.decode(errors="replace")
                if hold := launching.hold_in(text):
                    self._serve(hold)
                    heard_s = time.monotonic()
                else:
                    self._heard.terminal += f"{text}\n"
            if code is not None:
                return code
            self._wait(POLL_S if self._heard.steps else 10 * POLL_S)
        return None

    def _serve(self, hold: Hold) -> None:
        if hold.point == pace.SETUP:
            self._heard.splits.setdefault(hold.rank, json.loads(hold.path))
        else:
            self._heard.credentials.add(hold.path)
        if hold.rank:
            return
        if hold.point == pace.STEP:
            self._heard.steps.append(hold.step)
            if self._link:
                self._before_step(hold.step, self._link)
        launching.release(self._site.own)

    def _before_step(self, step: int, link: Link) -> None:
        if link.ending is Ending.SIGKILL:
            self._save_and_kill(step, link.step)
        elif link.ending is Ending.FINISH or step < link.step:
            return
        elif link.ending is Ending.EXCEPTION:
            self._heard.ending = link.ending
            self._outage.touch()
        else:
            if self._heard.ending is not link.ending:
                self._heard.ending = link.ending
                self._process.send_signal(signal.Signals[link.ending])
            self._wait(SLOW_STEP_S)

    def _save_and_kill(self, step: int, last_step: int) -> None:
        if step < last_step - LOST_STEPS:
            return
        if not self._has_asked:
            self._has_asked = True
            self._process.send_signal(signal.SIGUSR1)
        if self._wait(SLOW_STEP_S, lambda: bool(self._whole_states() - self._states)) and step >= last_step:  # fmt: skip
            self._heard.ending = Ending.SIGKILL
            launching.kill_all(self._process, self._site.own)

    def _whole_states(self) -> set[Path]:
        return set(list_states(self._site.state(self._setting))[0])

    def _wait(self, timeout_s: float, condition: Callable[[], bool] = bool) -> bool:
        """Wait until a condition holds or the time is over, and return whether it holds."""
        ends_s = time.monotonic() + timeout_s
        while not condition() and time.monotonic() < ends_s:
            if self._ending.wait(min(timeout_s, 10 * POLL_S)):
                raise Interrupted
        return condition()
