"""Logger hooks that let a new rank 0 continue in the same folder without duplicate CSV rows."""

from __future__ import annotations

import csv
import itertools
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import is_a
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call, Hook
from distroml.runtime.script.inside.injected.workdir import open_files
from distroml.runtime.script.inside.probing import Need

_FOLDERS = ("_root_dir", "_save_dir")
_rows: WeakKeyDictionary[object, int] = WeakKeyDictionary()
"""The number of rows in each writer's file, tracked from its first save."""
_with_later_rows: WeakSet[object] = WeakSet()
"""The writers whose files may already contain rows of the steps that this process replays."""


def hooks(fabric: str) -> dict[Need, Hook]:
    writer, file = f"{fabric}.loggers.csv_logs:_ExperimentWriter", ("_fs", "metrics_file_path")
    return {
        # This method deletes the file, possibly before the process knows that it is a newcomer. The first save does
        # that instead.
        Need(f"{writer}._check_log_dir_exists", names=(*file, "rm_file")): lambda call: None,
        Need(f"{writer}._rewrite_with_new_header", names=file): lambda call: _rewrite(
            call.instance
        ),
        Need(f"{writer}.save", names=("metrics", "metrics_keys")): _save,
    }


def agree_on_folders(trainer: Any) -> None:
    """Give the CSV and TensorBoard loggers of all ranks the version that rank 0 first chose, and a newcomer's its folder too.

    Otherwise each process would derive a version from the folders that exist when it starts, and a folder from the time.
    """
    numbered = _numbered(trainer)
    places = controller.recovery.decide(
        list(map(_place_of, numbered)) if trainer.is_global_zero else []
    )
    for logger, place in zip(numbered, places, strict=True):
        # After a rollback, the new folder is merged into the first one instead.
        _move(logger, place if _is_newcomer() else {"_version": place["_version"]})


class Folders:
    """Where the loggers write once a rollback has merged their dated folder into an earlier one, as a stateful object.

    ``agree_on_folders`` comes before that rollback, so it gives a later newcomer the folder that is gone.
    """

    def __init__(self, trainer: Any) -> None:
        self._loggers = _numbered(trainer) if trainer.is_global_zero else []
        self._adopted: dict[int, dict[str, Any]] = {}

    def state_dict(self) -> dict[int, dict[str, Any]]:
        opened, places = open_files.current, {}
        for index, logger in enumerate(self._loggers if opened and opened.moved else ()):
            assert opened is not None
            paths = {
                name: opened.moved.real_path_in(vars(logger).get(name) or "") for name in _FOLDERS
            }
            if place := {name: opened.moved.followed(path) for name, path in paths.items() if path}:
                places[index] = place
        return places or self._adopted

    def load_state_dict(self, state: dict[int, dict[str, Any]]) -> None:
        self._adopted = state if _is_newcomer() else {}
        for index, place in self._adopted.items():
            _move(self._loggers[index], place)


def _numbered(trainer: Any) -> list[Any]:
    return [
        logger
        for logger in trainer.loggers
        if is_a(logger, "CSVLogger") or is_a(logger, "TensorBoardLogger")
    ]


def _is_newcomer() -> bool:
    return controller.is_resuming() and controller.recovery.keeps_survivors


def _place_of(logger: Any) -> dict[str, Any]:
    """Return the attributes that say where a logger writes."""
    folders = {name: vars(logger)[name] for name in (*_FOLDERS, "_name") if name in vars(logger)}
    return {**folders, "_version": logger.version}


def _move(logger: Any, place: dict[str, Any]) -> None:
    if any(getattr(logger, name) != value for name, value in place.items()):
        vars(logger).update(place, _experiment=None)


class Tables:
    """The row counts and unsaved rows of the Trainer's CSV loggers, as a stateful object."""

    def __init__(self, trainer: Any) -> None:
        self._loggers = [
            logger
            for logger in trainer.loggers
            if is_a(logger, "CSVLogger") and trainer.is_global_zero
        ]

    def state_dict(self) -> dict[int, tuple[int | None, list[str], list[Any]]]:
        writers = {index: logger._experiment for index, logger in enumerate(self._loggers)}
        return {
            index: (_rows.get(writer), writer.metrics_keys, writer.metrics)
            for index, writer in writers.items()
            if writer is not None
        }

    def load_state_dict(self, state: dict[int, tuple[int | None, list[str], list[Any]]]) -> None:
        for logger in self._loggers:  # it may have logged later steps in this process
            if (writer := logger._experiment) is not None:
                writer.metrics_keys, writer.metrics = [], []
                _rows.pop(writer, None)
                _with_later_rows.discard(writer)
        for index, (rows, keys, unsaved) in state.items():
            writer = self._loggers[index].experiment
            writer.metrics_keys, writer.metrics = keys, unsaved
            if rows is not None:
                _rows[writer] = rows
                _with_later_rows.add(writer)


def _save(call: Call) -> None:
    writer = call.instance
    if controller.is_resuming():  # the lost process has written these
        writer.metrics = []
    if not writer.metrics:
        return
    if writer not in _rows and writer._fs.isfile(writer.metrics_file_path):
        writer._fs.rm_file(writer.metrics_file_path)
    if writer in _with_later_rows:
        _with_later_rows.remove(writer)
        _rewrite(writer, _rows[writer])
    added = len(writer.metrics)
    call()
    _rows[writer] = _rows.get(writer, 0) + added


def _rewrite(writer: Any, limit: int | None = None) -> None:
    """Atomically rewrite the CSV file with the writer's current columns and at most ``limit`` rows."""
    files, path = writer._fs, writer.metrics_file_path
    rows = []
    if files.isfile(path):
        with files.open(path, "r", newline="") as file:
            rows = list(itertools.islice(csv.DictReader(file), limit))
    with files.open(f"{path}.tmp", "w", newline="") as file:
        table = csv.DictWriter(file, writer.metrics_keys, extrasaction="ignore")
        table.writeheader()
        table.writerows(rows)
    files.mv(f"{path}.tmp", path)
    _rows[writer] = len(rows)
    if limit is not None and len(rows) < limit:
        say(f"distroml: the last {limit - len(rows)} rows of {path} were lost with their node")
