"""The folder of a run: its schedule, and each launcher's history and timeline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

import msgspec

from chaos.launcher import records
from chaos.launcher.records import Record
from chaos.launcher.schedule import Schedule

SCHEDULE, HISTORY, TIMELINE = "schedule.json", "history.jsonl", "timeline.txt"
PRODUCT = "product"
"""The folder with a mutant's copy of the package."""


def write_schedule(folder: Path, schedule: Schedule) -> None:
    """Create a run's folder, or raise ``FileExistsError`` if it holds another run."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / SCHEDULE).open("xb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(schedule)) + b"\n")


def read_schedule(folder: Path) -> Schedule:
    return msgspec.json.decode((folder / SCHEDULE).read_bytes(), type=Schedule)


def write_history(folder: Path, program: str, history: Sequence[Record]) -> None:
    (folder / program / HISTORY).write_bytes(msgspec.json.Encoder().encode_lines(history))
    schedule = read_schedule(folder)
    lines = [str(schedule), "", *timeline(schedule, history)]
    (folder / program / TIMELINE).write_text("\n".join(lines) + "\n")


def read_history(folder: Path, program: str) -> list[Record] | None:
    """Return the history under a launcher, or None if the schedule was not played under it."""
    path = folder / program / HISTORY
    return msgspec.json.Decoder(Record).decode_lines(path.read_bytes()) if path.exists() else None


def timeline(schedule: Schedule, history: Sequence[Record]) -> Iterator[str]:
    """Describe a history line by line. Between other events, only a rank 0's first and last step or save appear."""
    routine = records.Stepped | records.Saved | records.Searched
    shown = (r for r in history if not (isinstance(r, records.Stepped) and r.rank))
    for is_routine, group in groupby(shown, lambda record: isinstance(record, routine)):
        stretch = list(group)
        if is_routine:
            last = {getattr(record, "process", None): record for record in stretch}
            first = {getattr(record, "process", None): record for record in reversed(stretch)}
            stretch = [record for record in stretch if record in (*first.values(), *last.values())]
        for record in stretch:
            yield f"{record.at_s:7.2f}  {getattr(record, 'machine', ''):6}{_describe(schedule, record)}"


def _describe(schedule: Schedule, record: Record) -> str:
    match record:
        case records.Started():
            return f"rank {record.rank} of {record.world}, pid {record.pid}: started at step {record.step}, restart {record.restarts}"
        case records.OfRank():
            did = type(record).__name__.lower()
            return (
                f"rank {record.rank} of {record.world}, pid {record.pid}: {did}, step {record.step}"
            )
        case records.Launched():
            return f"launched as host {record.slot}"
        case records.Said():
            return record.text
        case records.Exited():
            return f"exit code {record.code}"
        case records.Struck():
            return f"FAULT on {', '.join(record.machines)}: {schedule.faults[record.fault]}"
        case records.Healed():
            return f"OVER: {schedule.faults[record.fault].kind}"
        case records.Searched():
            return f"the newest save below the working folder has step {record.newest}"
        case records.Listed():
            return f"whole states: {[*record.whole]}, unfinished: {[*record.unfinished]}"
        case records.GaveUp():
            return f"still running: {', '.join(record.machines)}"
        case records.Left():
            return f"left behind: {record.what}"
