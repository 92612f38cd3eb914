"""Export of a job to a single TensorBoard event file.

Each batch is written at a fixed offset, so a retry completes a partial write and changes nothing that a reader has
seen.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from distroml.errors import StoreError
from distroml.model import Job, JobStatus
from distroml.runtime.integrations.trackers import events
from distroml.runtime.integrations.trackers.rows import Row, RowReader
from distroml.runtime.integrations.trackers.sink import Params, Run, TrackerError
from distroml.runtime.storage.stores.threads import StoreThreads
from distroml.spec.tracking import Progress, Tensorboard

WRITE_TIMEOUT_S = 30.0
VALUES_PER_TURN = 128
"""The number of values that are encoded before yielding to the event loop."""
MAX_REWRITTEN_VALUES = 250_000
"""The maximum number of values rewritten to insert a late value. If more are needed, it is dropped."""
_TO_PASS_THROUGH = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY
"""The flags for opening a directory only to traverse it. macOS has no ``O_PATH``."""


class TensorboardSink:
    """A ``Sink`` that exports one job to a TensorBoard event file.

    Args:
        confined: reject links and restrict file permissions. With accounts, a job must not be able to redirect the
            node's writes or read what other jobs have logged.
    """

    def __init__(
        self,
        job: Job,
        params: Params,
        target: Tensorboard,
        threads: StoreThreads,
        *,
        confined: bool,
    ) -> None:
        self._job, self._params, self._threads, self._confined = job, params, threads, confined
        name = f"events.out.tfevents.{int(job.created_at)}.distroml"
        self._file = Path(target.directory, f"{job.name}_{job.job_id}", name)

    async def create(self) -> Run:
        return Run(self._file.parent.name, self._file.parent.as_uri())

    async def describe(self, progress: Progress) -> None:
        """Do nothing: the file starts with the labels from the specification, and written bytes must not change."""

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        at, data = self._job.created_at, bytearray()
        if progress.offset == 0:
            data += events.file_version(at) + events.restart(at, 0) + self._description()
        if late := next(filter(reader.late_names, rows), None):
            # An earlier step makes TensorBoard drop all later steps, so those must be written again.
            if rewritten := await reader.rows_from(late.step, progress, MAX_REWRITTEN_VALUES):
                data += events.restart(late.at, late.step) + self._description() * (late.step == 0)
                rows = [row for row in rows if row.step < late.step] + rewritten
            else:
                rows = await _with_late_curves(rows, late.step, progress, reader)
        data += await _encoded(rows)
        await self._put(progress.offset, bytes(data))
        return progress.offset + len(data)

    async def finish(self, progress: Progress) -> None:
        job = self._job
        at = job.finished_at or job.changed_at
        outcome = events.text(at, "distroml/outcome", f"{job.outcome}: {job.reason}")
        end = events.session_end(at, succeeded=job.status is JobStatus.COMPLETED)
        await self._put(progress.offset, outcome + end)

    def _description(self) -> bytes:
        spec, at = self._job.spec, self._job.created_at
        tags = ", ".join(f"{name}={value}" if value else name for name, value in spec.tags.items())
        labels = {"project": spec.project, "group": spec.group, "tags": tags, "notes": spec.notes}
        text = "\n".join(f"- {name}: {value}" for name, value in labels.items() if value)
        return events.session_start(at, self._params) + events.text(at, "distroml/labels", text)

    async def _put(self, offset: int, data: bytes) -> None:
        work = partial(write_at, self._file, offset, data, confined=self._confined)
        try:
            await self._threads.run(self._job.project, work, WRITE_TIMEOUT_S)
        except StoreError:
            raise TrackerError(f"the file system of {self._file.parent} does not respond") from None
        except OSError as error:
            hint = " (symbolic links are not followed)" if self._confined else ""
            raise TrackerError(f"cannot write {self._file}: {error.strerror}{hint}") from None


async def _with_late_curves(
    rows: Sequence[Row], step: int, progress: Progress, reader: RowReader
) -> list[Row]:
    """Return ``rows`` with the full curves, from ``step`` on, of only those metrics that have late values.

    This is the fallback for a run that is too large to rewrite entirely. TensorBoard's data server replaces those
    curves; its Python reader shows their later points twice. If even those curves are too large, the late values are
    dropped.
    """
    names = {name for row in rows for name in reader.late_names(row)}
    rewritten = await reader.rows_from(step, progress, MAX_REWRITTEN_VALUES, names) or []
    others = []
    for row in rows:
        omitted = names if rewritten and row.step >= step else reader.late_names(row)
        if values := {name: value for name, value in row.values.items() if name not in omitted}:
            others.append(row._replace(values=values))
    return others + rewritten


async def _encoded(rows: Sequence[Row]) -> bytearray:
    data, values = bytearray(), 0
    for row in rows:
        data += events.scalars(row)
        values += len(row.values)
        if values >= VALUES_PER_TURN:
            values = 0
            await asyncio.sleep(0)
    return data


def write_at(path: Path, offset: int, data: bytes, *, confined: bool) -> None:
    """Durably write data at an offset, creating the file and its directories if needed.

    With ``confined``, symbolic and hard links are rejected, and new files are closed to other users. Raises
    TrackerError if the file is shorter than ``offset``.
    """
    guard, mode = (os.O_NOFOLLOW, 0o750) if confined else (0, 0o777)
    with ExitStack() as stack:
        parent = None
        for part in path.parent.parts:
            with suppress(FileExistsError):
                os.mkdir(part, mode, dir_fd=parent)
            parent = os.open(part, _TO_PASS_THROUGH | guard, dir_fd=parent)
            stack.callback(os.close, parent)
        flags = os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | guard  # a pipe would block
        file = stack.enter_context(
            open(os.open(path.name, flags, mode & 0o666, dir_fd=parent), "wb")
        )
        stat = os.fstat(file.fileno())
        if confined and stat.st_nlink > 1:
            raise TrackerError(f"{path} is a hard link, so it may be somebody else's file")
        if stat.st_size < offset:
            raise TrackerError(
                f"{path} is missing what was written before: it was deleted, or the voters do not share its directory"
            )
        file.seek(offset)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
