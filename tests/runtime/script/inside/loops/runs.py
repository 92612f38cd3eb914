"""Runs a program of ``shapes.py`` under a real launcher, and reads its notes."""

from pathlib import Path
from typing import NamedTuple

from tests.launcher.launches import OURS, TORCHRUN

SHAPES = Path(__file__).with_name("shapes.py")


class Outcome(NamedTuple):
    notes: list[tuple[int, int, str]]
    """The rank, the number of restarts before, and the text of each note."""
    said: str

    @property
    def results(self):
        return {rank: text for rank, _, text in self.notes if text.startswith("result")}

    @property
    def updates(self):
        """The numbers of the updates that rank 0 has made, with repetitions."""
        words = (text.split() for rank, _, text in self.notes if rank == 0)
        return [int(rest[0]) for kind, *rest in words if kind == "update"]

    @property
    def restarts(self):
        return max(start for _, start, _ in self.notes)

    def loads_before_an_update(self, start):
        texts = [text for rank, at, text in self.notes if (rank, at) == (0, start)]
        return next(index for index, text in enumerate(texts) if text.startswith("update"))


def run(launch, tmp_path, shape, kills="", *, by=OURS, **variables):
    notes = tmp_path / f"notes of {by}"
    environment = {"NOTES": str(notes), "KILLS": kills, "DISTROML_SNAPSHOT_EVERY": "1", **variables}
    options = "--standalone" if by == TORCHRUN else "--max-restarts 6 --no-standby"
    one = launch(f"--nproc-per-node 2 {options} {SHAPES} {shape}", "", by=by, env=environment)
    one.exits(0)
    rows = (line.split(" ", 2) for line in notes.read_text().splitlines())
    return Outcome([(int(rank), int(start), text) for rank, start, text in rows], one.err)


def compare(launch, tmp_path, shape, kills, **variables):
    """Return the outcome of a run with these kills, after checking that it ends as under torchrun."""
    expected = run(launch, tmp_path, shape, by=TORCHRUN, **variables)
    outcome = run(launch, tmp_path, shape, kills, **variables)
    assert len(expected.results) == 2
    assert outcome.restarts == len(kills.split()), outcome.said
    assert outcome.results == expected.results, outcome.said
    return outcome
