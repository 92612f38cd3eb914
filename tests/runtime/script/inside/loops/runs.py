"""Runs a program of ``shapes.py`` under a real launcher, and reads its notes."""

from pathlib import Path
from typing import NamedTuple

from tests.launcher.launches import OURS, TORCHRUN, until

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


def run(launch, tmp_path, shape, kills="", *, by=OURS, warm=False, **variables):
    """With ``warm``, each kill waits until the standby processes have rehearsed, or have given that up."""
    notes = tmp_path / f"notes of {by}"
    environment = {"NOTES": str(notes), "KILLS": kills, "DISTROML_SNAPSHOT_EVERY": "1", **variables}
    options = "--standalone" if by == TORCHRUN else "--max-restarts 6 --no-standby"
    if warm:
        options, environment["DISTROML_REHEARSE_AFTER"] = "--max-restarts 6", "0"
    one = launch(f"--nproc-per-node 2 {options} {SHAPES} {shape}", "", by=by, env=environment)
    for start in range(len(kills.split()) * warm):
        _allow_kill(one, notes, start)
    one.exits(0)
    rows = (line.split(" ", 2) for line in notes.read_text().splitlines())
    return Outcome([(int(rank), int(start), text) for rank, start, text in rows], one.err)


def _allow_kill(one, notes, start):
    def is_due():
        assert one.process.poll() is None, one.err
        text = notes.read_text() if notes.exists() else ""
        return text.count("awaits its kill") > start and has_rehearsed(one)

    until(is_due, 600)
    Path(f"{notes} {start}").touch()


def has_rehearsed(one):
    """Return whether each rank of a launch has a warm standby process, or a reason for having none."""
    standbys = [worker["standby"] or {} for worker in one.job()["workers"]]
    return all(standby.get("is_warm") or standby.get("why_no_rehearsal") for standby in standbys)


def compare(launch, tmp_path, shape, kills, *, warm=False, **variables):
    """Return the outcome of a run with these kills, after checking that it ends as under torchrun."""
    expected = run(launch, tmp_path, shape, by=TORCHRUN, **variables)
    outcome = run(launch, tmp_path, shape, kills, warm=warm, **variables)
    assert len(expected.results) == 2
    assert outcome.restarts == len(kills.split()), outcome.said
    assert outcome.results == expected.results, outcome.said
    return outcome
