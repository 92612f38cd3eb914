"""Two ranks in one process, which exchange their notes at each top as real ones do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.replay.collectives.headers import Backup
from distroml.runtime.script.inside.restore.replay.recovery.custody import Custody
from distroml.runtime.script.inside.restore.replay.snapshots import replicas
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.training.communication.backends.gloo import RankGroup
from tests.runtime.script.inside.restore.replay.snapshots.undisturbed import Undisturbed

ROOM_BYTES = 2**20
"""What a rank may send in a step here."""


class LoadedTwice(Variables):
    """Loads as the support of each framework does, which moves its loaders in between."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.load_what_fits(state)
        super().load_state_dict(state)


class Rank:
    def __init__(self, script: Any) -> None:
        self.script = script
        models = [script.model] if "model" in vars(script) else []
        self.variables = LoadedTwice(
            lambda: {"script": script},
            apart=lambda: [one for model in models for one in model.parameters()],
            # The globals of the test's module are shared by both ranks.
            ignores=lambda owner, name: type(owner) is dict,
            epoch=lambda: vars(script).get("epoch"),
        )
        self.snapshots = Snapshots(
            Inventory(models, [], own={"": self.variables}), list, 2, Undisturbed()
        )


class Job:
    """``start`` returns the objects of one start of a script. Rank 0 is the one that gets lost."""

    def __init__(self, start: Callable[[], Any], risks: dict[str, str]) -> None:
        self._start, self._risks = start, risks
        self.ranks = [Rank(start()), Rank(start())]
        self._custody, self._boundary = Custody(), 0
        self.step()

    @property
    def script(self) -> Any:
        return self.ranks[0].script

    def step(self, change: Callable[[Any], object] = id, *, only_first: bool = False) -> Job:
        for rank in self.ranks[: 1 if only_first else 2]:
            change(rank.script)
        other, own = (one.snapshots.take(1, 1, None, thorough=False) for one in self.ranks[::-1])
        self._boundary += 1
        notes = [msgspec.structs.replace(note, boundary=self._boundary) for _, note in (own, other)]
        sent = [msgspec.msgpack.encode([note]) for note in notes]
        parcels = {rank: Backup([0], data) for rank, data in enumerate(sent)}
        self._custody.keep(RankGroup(1, 0, 1, "", print), self._boundary, 0, parcels)
        self._survivors = other[0], self.ranks[1].snapshots.tensors(1)
        self._everywhere = notes[0].logs.digests & notes[1].logs.digests
        self._receive(1)
        self.risk = self._risks["variables"] + ", ".join(self._receive(0))
        self.sent_bytes = len(sent[0])
        return self

    def replace(self, on_its_way: Callable[[Any], object] = id) -> Any:
        """Replace rank 0, and return the new process's objects."""
        new = self.ranks[0] = Rank(self._start())
        on_its_way(new.script)
        note = self._custody.note_of(0, self._boundary)
        new.snapshots.restore(*pickling.loads(pickling.dumps(self._survivors)), note)
        new.snapshots.take(1, 1, None, thorough=False)
        self._receive(0)
        return new.script

    def _receive(self, rank: int) -> list[str]:
        own = self._custody.logs_of(rank, self._boundary)
        return self.ranks[rank].snapshots.replicas.receive(own, self._everywhere)


Run = Callable[[Callable[[], Any]], Job]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    risks: dict[str, str] = {}
    monkeypatch.setattr(
        log, "at_risk", lambda source, risk: risks.update({source: risk.reason if risk else ""})
    )
    monkeypatch.setattr(replicas, "MAX_SENT_BYTES", ROOM_BYTES)
    monkeypatch.setattr(replicas, "MIN_SENT_BYTES", ROOM_BYTES)
    monkeypatch.setattr(replicas, "SPARE_BYTES", ROOM_BYTES // 8)
    return lambda start: Job(start, risks)
