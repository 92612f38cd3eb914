"""Runs a program of ``shapes.py`` under a real launcher, and reads its notes."""

from pathlib import Path
from typing import NamedTuple

from tests.launcher.launches import OURS, TORCHRUN, Launch, until

SHAPES = Path(__file__).with_name("shapes.py")


class Outcome(NamedTuple):
    notes: list[tuple[int, int, str]]
    """The rank, the number of restarts before, and the text of each note."""
    said: str
    launch: Launch
    excuses: str = ""
    """The reasons that the workers have given for having no warm process, or one that has made no step."""

    @property
    def starts(self):
        """The number of processes that have had to start after a failure. A rehearsal's notes are held back."""
        return len(
            {(rank, start) for rank, start, text in self.notes if text == "begins" and start}
        )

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


def run(
    launch, tmp_path, shape, kills="", *, by=OURS, warm=False, ranks=2, code=0, more="", **variables
):
    """With ``warm``, each kill waits until the standby processes have rehearsed, or have given that up."""
    notes = tmp_path / f"notes of {by}"
    environment = {"NOTES": str(notes), "KILLS": kills, "DISTROML_SNAPSHOT_EVERY": "1", **variables}
    options = "--standalone" if by == TORCHRUN else "--max-restarts 6 --no-standby"
    if warm:
        options, environment["DISTROML_REHEARSE_AFTER"] = (
            f"--max-restarts {len(kills.split()) or 1}",
            "0",
        )
    one = launch(
        f"--nproc-per-node {ranks} {options} {more} {SHAPES} {shape}", "", by=by, env=environment
    )
    excuses = [_allow_kill(one, notes, start) for start in range(len(kills.split()) * warm)]
    one.exits(code)
    rows = (line.split(" ", 2) for line in notes.read_text().splitlines())
    notes = [(int(rank), int(start), text) for rank, start, text in rows]
    return Outcome(notes, one.err, one, "".join(excuses))


def _allow_kill(one, notes, start):
    def is_due():
        assert one.process.poll() is None, one.err
        text = notes.read_text() if notes.exists() else ""
        return text.count("awaits its kill") > start and has_rehearsed(one)

    until(is_due, 600)
    excuses = [worker["standby"].get("why_no_rehearsal") or "" for worker in one.job()["workers"]]
    logs = "\n".join(one.worker_logs())
    excuses += [line for line in logs.splitlines() if "will rehearse only the setup" in line]
    Path(f"{notes} {start}").touch()
    return "".join(excuses)


def has_rehearsed(one):
    """Return whether each rank of a launch has a warm standby process, or a reason for having none."""
    standbys = [worker["standby"] or {} for worker in one.job()["workers"]]
    return all(standby.get("is_warm") or standby.get("why_no_rehearsal") for standby in standbys)


def compare(launch, tmp_path, shape, kills, *, warm=False, restarts=None, more="", **variables):
    """Return the outcome of a run with these kills, after checking that it ends as under torchrun."""
    expected = run(launch, tmp_path, shape, by=TORCHRUN, **variables)
    outcome = run(launch, tmp_path, shape, kills, warm=warm, more=more, **variables)
    assert len(expected.results) == variables.get("ranks", 2)
    assert outcome.restarts == (restarts or len(kills.split())), outcome.said
    assert outcome.results == expected.results, outcome.said
    return outcome
