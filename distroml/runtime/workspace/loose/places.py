"""Decides which directories of a node hold loose files. Functions block, and raise ``OSError``."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Container, Iterator
from pathlib import Path

from msgspec import Struct

from distroml.consensus.accounting.inventory import recorded_runs
from distroml.consensus.state import ClusterState
from distroml.model.nodes.loose_files import LooseKind
from distroml.runtime.workspace.workdir.layout import UNLISTED, RunDirectory

_JOB_ID = re.compile(r"job-[0-9a-z-]+")
_RUN_ID = re.compile(r"run-[0-9a-z-]+")


class LooseDirectory(Struct, frozen=True):
    """A directory that may hold loose files."""

    root: Path
    kind: LooseKind
    job_id: str = ""
    names: tuple[str, ...] | None = None
    """The top-level entries of a run directory that are loose. None for other directories, where all are."""
    generation: int = 0
    """The job's latest generation, included so that the directory is measured again after a rerun."""


def of_runs(runs_dir: Path, state: ClusterState, busy: Container[str]) -> Iterator[LooseDirectory]:
    """Yield the run directories that may hold uncommitted files, except for the ``busy`` runs, which have workers here."""
    runs = {name: RunDirectory(runs_dir / name) for name in _names(runs_dir) if name not in busy}
    left = {name: names for name, run in runs.items() if (names := run.loose_names())}
    if not left:
        return
    job_ids = recorded_runs(state) | {job.run_id: job.job_id for job in state.jobs.values()}
    for name, names in left.items():
        if runs[name].is_unlisted:
            yield LooseDirectory(runs_dir / name, LooseKind.UNLISTED, names=names)
        elif job_id := job_ids.get(name):
            kind = LooseKind.UNCOMMITTED if runs[name].files.name in names else LooseKind.OUTSIDE
            generation = state.jobs[job_id].generation_number if job_id in state.jobs else 0
            yield LooseDirectory(runs_dir / name, kind, job_id, names, generation)


def kept_by_restores(*directories: Path) -> Iterator[LooseDirectory]:
    """Yield the ``unlisted`` subdirectories, which hold the files that a restored cluster has no record of."""
    roots = (directory / UNLISTED for directory in directories)
    return (LooseDirectory(root, LooseKind.UNLISTED) for root in roots if root.is_dir())


def in_store(store_dir: Path) -> list[LooseDirectory]:
    """List the directories of all runs in a node's store, whether or not the log knows them."""
    return [
        LooseDirectory(store_dir / job_id / run_id, LooseKind.UNLISTED, job_id)
        for job_id in filter(_JOB_ID.fullmatch, _names(store_dir))
        for run_id in filter(_RUN_ID.fullmatch, _names(store_dir / job_id))
    ]


def unowned(stored: Collection[LooseDirectory], state: ClusterState) -> list[LooseDirectory]:
    """Return the directories in ``stored`` that belong to no current or removed job."""
    owned = {tuple(path.split("/")[:2]) for path in _named_paths(state)} if stored else set()
    return [
        place
        for place in stored
        if owned.isdisjoint([(place.job_id,), (place.job_id, place.root.name)])
    ]


def _named_paths(state: ClusterState) -> Iterator[str]:
    for job in state.jobs.values():
        yield f"{job.job_id}/{job.run_id}"
        if job.imported:
            yield from (checkpoint.directory for checkpoint in job.checkpoints)
    for left in state.leftovers.values():
        yield from left.directories


def _names(directory: Path) -> list[str]:
    try:
        return sorted(os.listdir(directory))
    except (FileNotFoundError, NotADirectoryError):
        return []
