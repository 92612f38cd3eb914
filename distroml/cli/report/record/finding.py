"""Finds and reads the records of a run, and those of the runs whose state it has continued."""

from __future__ import annotations

import contextlib
import importlib
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from distroml.cli.report.record import places
from distroml.cli.report.record.format import Name, Record, decode, name_in
from distroml.cli.report.record.joining import continues, joined, without_bulk
from distroml.cli.report.record.places import RECORDS
from distroml.common.decoders import decode_json
from distroml.common.text.quantities import counted
from distroml.errors import UNDECODABLE, DistroMLError, InvalidRequest, NotFound, StoreError

STORES: Final = "distroml.runtime.storage.stores.opening"
"""The module that opens a bucket. It runs here, since no node knows a state directory."""
MAX_BYTES: Final = 256 * 2**20
MAX_RUNS: Final = places.IN_STATE.runs
MAX_DETAILED: Final = 10
"""The number of a story's newest runs that keep their curves and output."""
MAX_HOSTS_OF_OLD_RUNS: Final = 4
MAX_ERRORS: Final = 3
READERS: Final = 16
"""The files that are read at once, since each takes a request in a bucket."""
HOW_TO_GET: Final = "Each run of distroml-run leaves one; for a job of a cluster, use 'distroml report ID'."  # fmt: skip
_LOG_ROOT: Final = re.compile(r".*_[a-z0-9_]{8}")
"""The name of one launcher's folder in a ``--log-dir``."""

Note = Callable[[str], None]


class File(NamedTuple):
    name: Name
    where: str
    read: Callable[[], bytes]


def last_story(environ: Mapping[str, str], note: Note) -> list[Record]:
    """Return the story of the user's last run, oldest run first.

    Raises:
        DistroMLError: there is none, or it cannot be read.
    """
    folder = places.home(environ) / RECORDS
    files = _in_folder(folder) if os.path.isdir(folder) else []
    last: places.Last | None = None
    with contextlib.suppress(OSError, *UNDECODABLE):
        last = decode_json((folder / places.LAST).read_bytes(), type=places.Last)
    if last is None:
        if not files:
            raise NotFound(f"No run has left a record in {folder}. {HOW_TO_GET}")
        return _story(files, _newest(files), note)
    for place in last.places:
        try:
            files += _around(place)
        except StoreError as error:
            note(error.detail)
    if not any(file.name.run == last.run for file in files):
        raise NotFound(
            f"The record of your last run is no longer in {' or '.join(last.places) or folder}. "
            "If it has moved, or is on another host, give its place to 'distroml report'."
        )
    return _story(files, last.run, note)


def story_at(what: str, environ: Mapping[str, str], note: Note) -> list[Record]:
    """Return the story that a record, a folder, a bucket or a run's tag leads to, or nothing if it has no records.

    Raises:
        DistroMLError: it cannot be read.
    """
    path = Path(what)
    if "://" not in what and os.path.isfile(path):
        if (name := name_in(path.name)) is None:
            return [decode(_read(path), what)]
        return _story(_around(str(path.absolute().parent)), name.run, note)
    if "://" in what or os.path.isdir(path):
        files = _in_bucket(what) if "://" in what else _below(path)
        if files and "://" not in what and (own := _in_folder(path)):
            return _story(files + _around(str(path.absolute())), _newest(own), note)
        return _story(files, _newest(files), note) if files else []
    folder = places.home(environ) / RECORDS
    files = (
        _in_folder(folder) if re.fullmatch("[0-9a-f]{8}", what) and os.path.isdir(folder) else []
    )
    return _story(files, what, note) if any(file.name.run == what for file in files) else []


def _newest(files: Iterable[File]) -> str:
    return next(iter(_by_run(files)))


def _by_run(files: Iterable[File]) -> dict[str, list[File]]:
    """Group files by their run, with the run that has started last first."""
    runs: dict[str, list[File]] = {}
    for file in sorted({file.where: file for file in files}.values(), key=lambda file: file.name):
        runs.setdefault(file.name.run, []).append(file)
    return dict(reversed(runs.items()))


def _story(files: Iterable[File], run: str, note: Note) -> list[Record]:
    runs = _by_run(files)
    story = [_run(runs[run], note)]
    for earlier in list(runs)[list(runs).index(run) + 1 :][: 2 * MAX_RUNS]:
        if (use := story[0].state) is None or use.from_step is None or len(story) == MAX_RUNS:
            break
        is_old = len(story) >= MAX_DETAILED
        try:
            record = _run(runs[earlier][: MAX_HOSTS_OF_OLD_RUNS if is_old else None], note)
        except DistroMLError as error:
            note(error.detail)
            continue
        if continues(story[0], record):
            story.insert(0, without_bulk(record) if is_old else record)
    return story


def _run(files: Sequence[File], note: Note) -> Record:
    """Join the records of one run. One that cannot be read is an error only if none can."""
    errors: list[DistroMLError] = []

    def each() -> Iterable[Record]:
        with ThreadPoolExecutor(READERS) as readers:
            for first in range(0, len(files), READERS):
                some = files[first : first + READERS]
                for file, read in [(file, readers.submit(file.read)) for file in some]:
                    try:
                        yield decode(read.result(), file.where)
                    except DistroMLError as error:
                        errors.append(error)

    if (record := joined(each())) is None:
        raise errors[0]
    for error in errors[:MAX_ERRORS]:
        note(error.detail)
    if more := errors[MAX_ERRORS:]:
        note(f"The records of {counted(len(more), 'more host')} cannot be read either.")
    return record


def _around(place: str) -> list[File]:
    """Return the records at a launcher's own place, and those of other launchers beside it."""
    if "://" in place:
        return _in_bucket(place)
    if not os.path.isdir(folder := Path(place)):
        return []
    files = _in_folder(folder)
    if _LOG_ROOT.fullmatch(folder.name):
        with contextlib.suppress(StoreError):
            files += _below(folder.parent)
    return files


def _below(folder: Path) -> list[File]:
    """Return the records in a folder, as a log or state directory has them."""
    files = _in_folder(folder)
    for inner in folder.iterdir():
        if inner.name == RECORDS or _LOG_ROOT.fullmatch(inner.name):
            with contextlib.suppress(StoreError):  # such as another user's run
                files += _in_folder(inner)
    return files


def _in_folder(folder: Path) -> list[File]:
    try:
        found = places.records_in(folder.absolute())
    except OSError as error:
        raise StoreError(f"{folder} cannot be read: {error.strerror}.") from None
    return [File(name, str(path), partial(_read, path)) for path, name in found.items()]


def _in_bucket(url: str) -> list[File]:
    store = importlib.import_module(STORES).open_place(url)
    names = {path: name_in(path.removeprefix(f"{RECORDS}/")) for path in store.list(RECORDS)}
    return [
        File(name, f"{url.rstrip('/')}/{path}", partial(store.read, path))
        for path, name in names.items()
        if name is not None
    ]


def _read(path: Path) -> bytes:
    try:
        if path.stat().st_size > MAX_BYTES:
            raise InvalidRequest(f"{path} is too large to be the record of a run.")
        return path.read_bytes()
    except OSError as error:
        advice = " Only the user who started the run can." * isinstance(error, PermissionError)
        raise StoreError(f"{path} cannot be read: {error.strerror}.{advice}") from None
