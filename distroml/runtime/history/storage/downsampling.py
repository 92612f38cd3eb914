"""The outline of a metrics stream: a downsampled summary of its evicted records.

It keeps each metric's minimum and maximum in each stretch of steps, so a plot keeps its shape
however long a job runs. Stretches end at fixed steps and grow with the stream. Folding records in
is therefore idempotent, and a crash at any point is safe. The outline is one file beside the
segments, which older versions ignore.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final

from distroml.common.files import replace_durably
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import (
    ID_PATTERN,
    StreamKey,
    UndecodableRecord,
    decode_metric,
    encode_metric,
)
from distroml.runtime.history.storage.segments import encode_frames, frames, parse_name, records_of

STRETCHES: Final = 1024
"""Limit per stream; a plot has 1,000 points by default."""
LEAST_STRETCH: Final = 32
"""Shortest stretch, in steps; shorter ones would save little."""
MAX_BYTES: Final = 512 * 1024
"""Size limit of one outline; with many metrics its stretches are longer."""
MAX_NAMES: Final = 64
"""Limit on metrics in an outline; the first ones reported are kept."""
_ID: Final = ID_PATTERN.removeprefix("^").removesuffix(r"\Z")
_NAME: Final = re.compile(rf"outline\.({_ID})\.(\d{{1,10}})\.(\d{{1,5}})\Z")


def outline_path(directory: Path, key: StreamKey) -> Path:
    """Its file in the directory of the job."""
    return directory / f"outline.{key.run_id}.{key.generation}.{key.rank}"


def stream_of(job_id: str, name: str) -> StreamKey | None:
    """The stream that an outline file belongs to; None for any other file."""
    match = _NAME.match(name)
    return match and StreamKey(job_id, match[1], int(match[2]), int(match[3]), "metrics")


def thin_out(records: Iterable[MetricRecord], longer: int = 1) -> list[MetricRecord]:
    """The records with the lowest and the highest value of each metric in each stretch of steps, with these values alone.

    The first non-finite value of each stretch and the very last value are kept too.

    Args:
        longer: factor by which stretches exceed the minimum length; a power of two.
    """
    by_step: dict[int, MetricRecord] = {}
    names: dict[str, None] = {}
    for record in records:
        before = by_step.get(record.step)
        values = record.values if before is None else {**before.values, **record.values}
        by_step[record.step] = MetricRecord(record.step, record.epoch, record.at, values)
        if len(names) < MAX_NAMES:
            names |= dict.fromkeys(record.values)
    if not by_step:
        return []
    chosen = frozenset(list(names)[:MAX_NAMES])
    steps = sorted(by_step)
    length = LEAST_STRETCH
    while (steps[-1] - steps[0]) // length >= STRETCHES:
        length *= 2
    length *= longer
    last = {name: step for step in steps for name in by_step[step].values}
    kept: list[MetricRecord] = []
    for _, stretch in groupby(steps, key=lambda step: step // length):
        kept += _extremes([by_step[step] for step in stretch], chosen, last)
    return kept


def _extremes(
    records: Sequence[MetricRecord], names: frozenset[str], last: Mapping[str, int]
) -> list[MetricRecord]:
    lowest: dict[str, tuple[float, int]] = {}
    highest: dict[str, tuple[float, int]] = {}
    broken: dict[str, tuple[float, int]] = {}
    newest: dict[str, tuple[float, int]] = {}
    for place, record in enumerate(records):
        for name, value in record.values.items():
            if last[name] == record.step:
                newest[name] = (value, place)
            if not math.isfinite(value):
                broken.setdefault(name, (value, place))
                continue
            if name not in lowest or value < lowest[name][0]:
                lowest[name] = (value, place)
            if name not in highest or value > highest[name][0]:
                highest[name] = (value, place)
    kept: dict[int, dict[str, float]] = {}
    for found in (lowest, highest, broken, newest):
        for name in names & found.keys():
            value, place = found[name]
            kept.setdefault(place, {})[name] = value
    return [
        MetricRecord(
            records[place].step,
            records[place].epoch,
            records[place].at,
            dict(sorted(kept[place].items())),
        )
        for place in sorted(kept)
    ]


def fold(path: Path, gone: Sequence[Path], peer_outline: Sequence[bytes] = ()) -> None:
    """Add to an outline the segments about to be removed, and older records received from another
    node.

    Raises:
        OSError: the outline cannot be written; it is as before.
    """
    raws = [*read_outline(path), *peer_outline]
    for segment in gone:
        with contextlib.suppress(FileNotFoundError):
            raws += _records_in(segment)
    kept = thin_out(_decoded(raws))
    encoded = [encode_metric(record) for record in kept]
    longer = 1
    while sum(map(len, encoded)) > MAX_BYTES and len(encoded) > 1:
        longer *= 2
        kept = thin_out(kept, longer)
        encoded = [encode_metric(record) for record in kept]
    new = path.with_name(f"{path.name}.new")
    new.write_bytes(b"".join(frame for _, frame in encode_frames(0, encoded)))
    replace_durably(new, path)  # the segments that it stands for are removed next


def read_outline(path: Path) -> list[bytes]:
    """The records of an outline, by step; empty if it does not exist."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return []
    return [record for frame in frames(data, 0) for record in records_of(frame)]


def read_before(directory: Path, key: StreamKey, first_seq: int) -> list[bytes]:
    """What remains of a stream's records before ``first_seq``, including segments awaiting removal.

    The segments are read first, because they are removed once they are in the outline.
    """
    leaving: list[bytes] = []
    pattern = f"metrics.{key.run_id}.{key.generation}.{key.rank}.*.seg"
    for segment in sorted(directory.glob(pattern)):
        parsed = parse_name(key.job_id, segment.name)
        if parsed is not None and parsed[1] < first_seq:
            with contextlib.suppress(FileNotFoundError):
                leaving += _records_in(segment)
    return [*read_outline(outline_path(directory, key)), *leaving]


def _records_in(segment: Path) -> list[bytes]:
    parsed = parse_name(segment.parent.name, segment.name)
    if parsed is None:
        return []
    data = segment.read_bytes()
    return [record for frame in frames(data, parsed[1]) for record in records_of(frame)]


def _decoded(raws: Iterable[bytes]) -> Iterable[MetricRecord]:
    for raw in raws:
        try:
            yield decode_metric(raw)
        except UndecodableRecord:
            continue
