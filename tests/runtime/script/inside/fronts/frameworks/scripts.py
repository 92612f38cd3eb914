"""Runs one script on two ranks: disturbed, and once undisturbed for each set of arguments."""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from tests.runtime.script.inside.fronts.frameworks.outcomes import files_in
from tests.runtime.script.inside.restore.replay.ranks import KILLS, Forkserver, Ranks
from tests.runtime.script.inside.restore.replay.traps import ADOPTS, AT_RISK, COPIES, LIVE


class Outcome(NamedTuple):
    files: dict[str, Any]
    started: int
    restarts: int
    log: str


class Script:
    def __init__(self, server: Forkserver, path: Path, scratch: Path) -> None:
        self._server, self._path, self._scratch = server, path, scratch
        self.calm = functools.cache(self._calm)

    def _calm(self, *arguments: str, in_place: bool = True) -> dict[str, Any]:
        outcome = self.run(*arguments, in_place=in_place)
        assert "does not recover in place" not in outcome.log, outcome.log
        return outcome.files

    def run(
        self,
        *arguments: str,
        deaths: tuple[tuple[int, str], ...] = (),
        kills: int = 0,
        in_place: bool = True,
        folder: Path | None = None,
        is_live: bool = False,
    ) -> Outcome:
        """``deaths`` are ranks and places."""
        folder = folder or Path(tempfile.mkdtemp(dir=self._scratch))
        with Ranks(
            self._server,
            folder,
            2,
            self._path,
            *arguments,
            in_place=in_place,
            environ=LIVE if is_live else {},
        ) as job:
            for rank, place in deaths:
                job.trap(rank, place)
            job.finish(kills=kills, seed=36, within_s=0.3)
            return Outcome(files_in(folder), job.started, job.restarts, job.log)

    def survives_random_kills(self) -> None:
        """The script takes the number of its epochs after ``long``."""
        arguments = "long", str(14 + KILLS)
        outcome = self.run(*arguments, kills=KILLS)
        assert outcome.restarts == 0, outcome.log
        assert outcome.started > 2 + KILLS // 2, outcome.log
        assert outcome.files == self.calm(*arguments), outcome.log

    def recovers(
        self, *arguments: str, deaths: tuple[tuple[int, str], ...], is_live: bool = False
    ) -> None:
        """Only the dead are replaced, and all files equal those of plain torch."""
        outcome = self.run(*arguments, deaths=deaths, is_live=is_live)
        assert not is_live or (ADOPTS in outcome.log and COPIES not in outcome.log), outcome.log
        assert (outcome.restarts, outcome.started) == (0, 2 + len(deaths)), outcome.log
        assert f"{AT_RISK} variables" not in outcome.log, outcome.log
        assert outcome.files == self.calm(*arguments, in_place=False), outcome.log
