from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.runtime.script.inside.fronts.frameworks.trainer.outcomes import outcome
from tests.runtime.script.inside.restore.replay.ranks import Forkserver, Ranks
from tests.runtime.script.inside.restore.replay.traps import LIVE, REHEARSED

SCRIPT = Path(__file__).with_name("script.py")
IMPORTED = [
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "trl.trainer.sft_trainer",
    "trl.trainer.dpo_trainer",
    "tests.runtime.script.inside.fronts.frameworks.trainer.later_release",
]
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}


@dataclass
class Run:
    files: dict[str, Any]
    log: str
    started: int
    restarts: int


class Runner:
    def __init__(self, server: Forkserver, folders: pytest.TempPathFactory) -> None:
        self.server, self._folders = server, folders
        self._calm: dict[str, dict[str, Any]] = {}

    def folder(self) -> Path:
        return self._folders.mktemp("trainer")

    def calm(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the files of an undisturbed run with torch's own DDP. It runs once for the same ``options``."""
        key = json.dumps(options)
        if key not in self._calm:
            self._calm[key] = self(options, in_place=False).files
        return self._calm[key]

    def __call__(
        self,
        options: dict[str, Any],
        *traps: tuple[int, str],
        in_place: bool = True,
        ranks: int = 2,
        folder: Path | None = None,
        changes: dict[str, str] | None = None,
        is_live: bool = False,
        rehearses: bool = False,
        **kills: int,
    ) -> Run:
        folder = folder or self.folder()
        environ = {"TRAINER_CHANGES": json.dumps(changes)} if changes else {}
        with Ranks(
            self.server,
            folder,
            ranks,
            SCRIPT,
            json.dumps(options),
            environ=environ | (LIVE if is_live else {}) | (REHEARSED if rehearses else {}),
            in_place=in_place,
        ) as job:
            for rank, place in traps:
                job.trap(rank, place)
            job.finish(**kills)
            return Run(outcome(folder), job.log, job.started, job.restarts)


@pytest.fixture(scope="package")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runner]:
    with Forkserver(IMPORTED, OFFLINE) as server:
        yield Runner(server, tmp_path_factory)
