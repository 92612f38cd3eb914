"""Plays a chain as its user would: start, change things, read a refusal, repair or confirm, and start again."""

from __future__ import annotations

import shutil
import threading

from msgspec.structs import replace

from chaos.changes.plans import Change, Damage, Ending, Link, Plan, Setting
from chaos.changes.records import Start
from chaos.changes.site import Site, harm, readable
from chaos.changes.starts import Launch
from chaos.files.site import look
from chaos.launcher.schedule import OURS
from chaos.launcher.states import list_states, step_of

NEIGHBOR_STEPS = 5


class Play:
    """One chain under ``distroml-run``."""

    def __init__(self, plan: Plan, site: Site, ending: threading.Event) -> None:
        self._plan, self._site, self._ending = plan, site, ending
        self._setting, self._run = Setting(steps=plan.steps_of(0)), 0
        self._starts: list[Start] = []

    def run(self) -> list[Start]:
        """Play until the last run has ended or one has not ended as planned, and return all starts."""
        start = self._start(self._setting)
        for link in self._plan.links:
            has_failed = link.ending is Ending.FINISH and start.heard.code != 0
            if has_failed or start.heard.ending is not link.ending or start.heard.code is None:
                break
            self._run += 1
            self._setting = replace(self._setting, steps=self._plan.steps_of(self._run))
            for change in link.changes:
                self._make(change)
            start = self._continue(link)
        return self._starts

    def _make(self, change: Change) -> None:
        old = self._site.project(self._setting)
        self._setting = self._setting.after(change)
        if change is Change.MOVE:
            old.rename(self._site.project(self._setting))
        elif change is Change.COPY:
            # As with `cp -r`, the files get new times.
            new = self._site.project(self._setting)
            shutil.copytree(old, new, symlinks=True, copy_function=shutil.copy)
        elif change is Change.NEIGHBOR:
            self._start(replace(self._setting, steps=NEIGHBOR_STEPS, is_neighbor=True))

    def _continue(self, link: Link) -> Start:
        """Start until the run trains, or the user has nothing left to try. Return the last start."""
        is_confirmed = link.confirms_at_once
        if link.damage:
            setting = self._setting
            if link.damage is Damage.CLASS_GONE:
                setting = replace(setting, lacks_class=not setting.lacks_class)
            undo = harm(self._site.state(setting), link.damage)
            start = self._start(setting, is_confirmed=is_confirmed, damage=link.damage)
            if start.is_refused or link.damage is Damage.WRITABLE:
                undo()
            if not start.is_refused:
                self._setting = setting
                return start
        start = self._start(self._setting, is_confirmed=is_confirmed)
        if start.is_refused and not is_confirmed:
            return self._start(self._setting, is_confirmed=True)
        return start

    def _start(
        self, setting: Setting, *, is_confirmed: bool = False, damage: Damage | None = None
    ) -> Start:
        site, links = self._site, self._plan.links
        site.lay_out(setting)
        before, whole = look(site.projects), list_states(site.state(setting))[0]
        link = None if setting.is_neighbor or self._run == len(links) else links[self._run]
        options = ["--no-standby", f"--state-dir={setting.state}", *["--accept-changes"] * is_confirmed]  # fmt: skip
        heard = Launch(site, setting, link, self._ending).run(OURS, options, {})
        start = Start(
            run=self._run,
            setting=setting,
            is_confirmed=is_confirmed,
            damage=damage,
            heard=heard,
            saved_step=step_of(whole[-1]) if whole else None,
            before=before,
            after=look(site.projects),
            leaks=tuple(site.leaks()),
            readable=tuple(readable(site.state(setting))),
        )
        self._starts.append(start)
        return start
