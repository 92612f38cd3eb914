"""The outline of a metrics stream: a downsampled summary of its evicted records.

The outline stores each metric's minimum and maximum in each bucket of steps (a "stretch" in the code), so a plot keeps
its shape however long a job runs. Buckets end at fixed steps and grow with the stream. Merging records in is therefore
idempotent, and a crash at any point is safe. The outline is one file beside the segments, which older versions ignore.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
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
"""The maximum number of downsampling buckets per metric. A plot has 1,000 points by default."""
LEAST_STRETCH: Final = 32
"""The minimum bucket length in steps; shorter ones would save little. Coarse metrics, such as per-epoch ones, are
exempt.
"""
MAX_BYTES: Final = 512 * 1024
"""The size limit of one stream's downsampled summary. Buckets are lengthened until it fits."""
MAX_NAMES: Final = 64
"""Limit on metrics in an outline; the first ones reported are kept."""
_ID: Final = ID_PATTERN.removeprefix("^").removesuffix(r"\Z")
_NAME: Final = re.compile(rf"outline\.({_ID})\.(\d{{1,10}})\.(\d{{1,5}})\Z")


def outline_path(directory: Path, key: StreamKey) -> Path:
    """Return the path of a stream's outline file in its job's directory."""
    return directory / f"outline.{key.run_id}.{key.generation}.{key.rank}"


def stream_of(job_id: str, name: str) -> StreamKey | None:
    """Return the stream that an outline file belongs to, or None for any other file."""
    match = _NAME.match(name)
    return match and StreamKey(job_id, match[1], int(match[2]), int(match[3]), "metrics")


def thin_out(records: Iterable[MetricRecord], longer: int = 1) -> list[MetricRecord]:
    """Downsample records to each metric's minimum and maximum per bucket of steps.

    The first non-finite value of each bucket and the value of the highest step are kept too. Each metric has its own
    buckets, since one may count epochs where another counts tokens.

    Args:
        longer: the factor by which to lengthen the buckets; a power of two.
    """
    curves: dict[str, dict[int, MetricRecord]] = {}
    for record in records:
        for name in record.values:
            if name in curves:
                curves[name][record.step] = record
            elif len(curves) < MAX_NAMES:
                curves[name] = {record.step: record}
    highest_step = max(map(max, curves.values()), default=0)
    extremes: dict[tuple[int, int, float], dict[str, float]] = {}
    for name, curve in sorted(curves.items()):
        values = {step: curve[step].values[name] for step in sorted(curve)}
        length = longer * _stretch_length(min(curve), max(curve), highest_step)
        for step in _extremes(values, length):
            extremes.setdefault((step, curve[step].epoch, curve[step].at), {})[name] = values[step]
    return [MetricRecord(*key, extremes[key]) for key in sorted(extremes)]


def _stretch_length(first: int, last: int, highest_step: int) -> int:
    """Choose a metric's bucket length in steps, from its first and last step and the highest step of any metric."""
    has_coarser_steps = last * LEAST_STRETCH < highest_step
    length = 1 if has_coarser_steps else LEAST_STRETCH
    while (last - first) // length >= STRETCHES:
        length *= 2
    return length


def _extremes(values: Mapping[int, float], length: int) -> Iterator[int]:
    """Yield the steps to retain of one metric, using buckets of ``length`` steps. ``values`` is sorted by step."""
    for _, stretch in groupby(values, key=lambda step: step // length):
        steps = list(stretch)
        if finite := [step for step in steps if math.isfinite(values[step])]:
            yield min(finite, key=values.__getitem__)
            yield max(finite, key=values.__getitem__)
        if len(finite) < len(steps):
            yield next(step for step in steps if not math.isfinite(values[step]))
    yield max(values)


def fold(path: Path, gone: Sequence[Path], peer_outline: Sequence[bytes] = ()) -> None:
    """Merge records into the downsampled summary (the outline) at ``path``, and replace the file durably.

    Args:
        gone: the segment files that are about to be deleted.
        peer_outline: summary records received from another node.

    Raises:
        OSError: the file cannot be written, and is unchanged.
    """
    raws = [*read_outline(path), *peer_outline]
    for segment in gone:
        with contextlib.suppress(FileNotFoundError):
            raws += _records_in(segment)
    outline = thin_out(_decoded(raws))
    encoded = [encode_metric(record) for record in outline]
    longer = 1
    while sum(map(len, encoded)) > MAX_BYTES and len(encoded) > 1:
        longer *= 2
        outline = thin_out(outline, longer)
        encoded = [encode_metric(record) for record in outline]
    new = path.with_name(f"{path.name}.new")
    new.write_bytes(b"".join(frame for _, frame in encode_frames(0, encoded)))
    replace_durably(new, path)  # the segments that it stands for are removed next


def read_outline(path: Path) -> list[bytes]:
    """Return an outline's records in step order, or an empty list if the file does not exist."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return []
    return [record for frame in frames(data, 0) for record in records_of(frame)]


def read_before(directory: Path, key: StreamKey, first_seq: int) -> list[bytes]:
    """Return the records that remain before ``first_seq``: the outline and segments pending removal.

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
