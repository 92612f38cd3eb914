"""Client methods for registered datasets."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import LONG_TIMEOUT_S, Calls, NoContent, blocking, new_key
from distroml.client.calls.jobs import WAIT_POLL_S
from distroml.client.code.preparing import Place, packed
from distroml.client.code.upload import upload
from distroml.client.transport.session import Json
from distroml.errors import InvalidRequest, Unavailable
from distroml.model.datasets.task_jobs import TooLong

if TYPE_CHECKING:
    from distroml.client import types

RUNNING, DONE = "running", "done"
"""Statuses of a dataset task. The only other status is ``failed``."""
FILES_PER_PAGE = 1000
_PATH = "/api/datasets"


def absolute(place: Place) -> str:
    """Expand a local path to an absolute one. A URL is returned unchanged."""
    text = os.fspath(place)
    if not text:
        raise InvalidRequest(
            "The location is empty; name a directory or a URL such as s3://bucket/wiki/.",
            field="url",
        )
    return text if "://" in text else os.path.abspath(os.path.expanduser(text))


class DatasetCalls(Calls):
    """The ``AsyncClient`` methods for registered datasets.

    A ``reference`` is a name and version such as ``wiki@3``, or ``wiki`` for the newest version. Long operations run as
    a job and return a task; see ``wait_for_dataset``.
    """

    async def add_dataset(
        self,
        /,
        name: str,
        place: Place,
        *,
        project: str | None = None,
        total_samples: int | None = None,
        shard_size: int | None = None,
        shuffle: bool | None = None,
        workers: int | None = None,
        key: str | None = None,
        reread: bool | None = None,
        **parsing: Any,
    ) -> types.TaskView:
        """Start registering the files at ``place`` as the next version of dataset ``name``, and return the task.

        Args:
            place: a directory or file that all nodes can read, or a URL.
            total_samples: fail unless the dataset has exactly this many samples.
            shard_size, shuffle: as for ``DatasetRegistry.register``.
            workers: number of workers for the job; default: one per node.
            reread: read all files, even those that seem unchanged since the last version.
            parsing: fields of ``distroml.model.datasets.dataset.Parsing``, such as ``format="csv"``.
        """
        return await self._begin(
            _PATH,
            key,
            name=name,
            url=absolute(place),
            project=project,
            parsing=parsing_document(parsing),
            total_samples=total_samples,
            shard_size=shard_size,
            shuffle=shuffle,
            workers=workers,
            reread=reread,
        )

    async def datasets(self, *, project: str | None = None) -> types.DatasetList:
        """List dataset versions and dataset tasks: ``{"datasets": [...], "tasks": [...]}``."""
        return await self._call("GET", _PATH, params={"project": project})

    async def dataset(self, reference: str, *, project: str | None = None) -> types.DatasetDetails:
        """Return the details of a dataset version, including its fields and what was skipped.

        ``reference`` is a name and version such as ``wiki@3``, or ``wiki`` for the newest version.
        """
        return await self._call("GET", _path(reference), params={"project": project})

    async def remove_dataset(
        self,
        reference: str,
        *,
        project: str | None = None,
        all_versions: bool = False,
        key: str | None = None,
    ) -> NoContent:
        """Unregister a dataset version, or all versions of its name. The files are not deleted."""
        params = {"project": project, "all": "true" if all_versions else None}
        return await self._call("DELETE", _path(reference), params=params, key=key or new_key())

    async def dataset_samples(
        self,
        reference: str,
        *,
        project: str | None = None,
        which: str | None = None,
        at: int | None = None,
        n: int | None = None,
        seed: int | None = None,
    ) -> types.Preview:
        """Return a preview of ``n`` samples of a dataset.

        Args:
            which: "first" (starting at sample id ``at``), "random" (chosen by ``seed``) or "longest".
        """
        params = {"project": project, "which": which, "at": at, "n": n, "seed": seed}
        return await self._call("GET", _path(reference, "samples"), params=params)

    async def dataset_placement(
        self,
        reference: str,
        *,
        project: str | None = None,
        job_id: str | None = None,
        host: str | None = None,
    ) -> types.DatasetPlacement:
        """Return how a dataset's files are distributed across the hosts of the cluster, or of one job.

        With ``host``, the result's ``files`` lists all of that host's files.
        """
        files: list[types.PlacedFile] = []
        params: Json = {"project": project, "job": job_id, "host": host}
        params |= {"n": FILES_PER_PAGE} if host else {}
        while True:
            page: types.DatasetPlacement = await self._call(
                "GET", _path(reference, "placement"), params=params
            )
            files += page["files"]
            if page["next_at"] is None:
                return {**page, "files": files}
            params["at"] = page["next_at"]

    async def dataset_index(self, reference: str, *, project: str | None = None) -> bytes:
        """Download and return a dataset's encoded index, which ``distroml.dataset`` uses to read the files."""
        with tempfile.TemporaryDirectory(prefix="distroml-") as directory:
            target = Path(directory, "index")
            await self.download_dataset_index(reference, target, project=project)
            return await asyncio.to_thread(target.read_bytes)

    async def download_dataset_index(
        self, reference: str, target: Path, *, project: str | None = None
    ) -> None:
        """Download a dataset's encoded index to ``target``. The index of 10 TiB of data takes about 200 MiB."""
        await self._transport.download(
            _path(reference, "index"), target, params={"project": project}, timeout_s=LONG_TIMEOUT_S
        )

    async def verify_dataset(
        self,
        reference: str,
        *,
        project: str | None = None,
        workers: int | None = None,
        key: str | None = None,
    ) -> types.TaskView:
        """Start rereading a dataset's files, and return the task. It fails if a file was replaced or is missing."""
        return await self._begin(_path(reference, "verify"), key, project, workers=workers)

    async def prepare_dataset(
        self,
        reference: str,
        name: str,
        *,
        project: str | None = None,
        tokenizer: Place | None = None,
        context: int | None = None,
        field: str | None = None,
        eos: str | None = None,
        chat: bool = False,
        chat_template: Place | None = None,
        chat_date: str | None = None,
        split_turns: bool = False,
        isolate: bool = False,
        too_long: TooLong | None = None,
        transform: str | None = None,
        code: Place | None = None,
        to: Place | None = None,
        lot_bytes: int | None = None,
        workers: int | None = None,
        key: str | None = None,
        tell: Callable[[str], object] = lambda line: None,
    ) -> types.TaskView:
        """Start deriving the next version of dataset ``name`` from the dataset ``reference``, and return the task.

        Args:
            tokenizer: a ``tokenizer.json`` on this machine, or its directory.
            chat: treat the samples as chats, and train only on the responses.
            chat_template: a file, chatml, or the name of one of the tokenizer's or TRL's templates; implies ``chat``.
            context, field, eos, chat_date, split_turns, isolate, too_long, lot_bytes: see
                ``distroml.model.datasets.task_jobs.Preparation``.
            transform: a ``module:function`` that maps each sample to None, a sample, or several samples.
            code: the directory to upload; default: the current one, if it contains the transform's module.
            to: an empty directory or prefix for the new files; default: below those of the source.
            tell: a callback that receives messages about what is uploaded.
        """
        inputs = await asyncio.to_thread(
            packed, tokenizer, transform, code, to, chat=chat, chat_template=chat_template
        )
        for line in inputs.notes:
            tell(line)
        fields = {
            "as": name,
            "code": await upload(self._transport, inputs.package) if inputs.package else None,
            "tokenizer": inputs.tokenizer,
            "context": context,
            "field": field,
            "eos": inputs.eos if eos is None else eos,
            "chat": inputs.chat,
            "chat_date": chat_date,
            # Older nodes reject these fields even if they are false.
            "split_turns": split_turns or None,
            "isolate": isolate or None,
            "too_long": too_long,
            "transform": transform,
            "to": None if to is None else absolute(to),
            "lot_bytes": lot_bytes,
            "workers": workers,
        }
        return await self._begin(_path(reference, "prepare"), key, project, **fields)

    async def dataset_task(self, job_id: str) -> types.TaskView:
        """Return the current state of the dataset task that a job is running."""
        return await self._call("GET", f"/api/dataset-tasks/{quote(job_id, safe='')}")

    async def wait_for_dataset(self, job_id: str, timeout_s: float | None = None) -> types.TaskView:
        """Wait until a dataset task finishes, retrying through outages, and return the task.

        Its status is then either ``done``, with the ``dataset``, or ``failed``, with a ``reason``.

        Raises:
            TimeoutError: the task did not finish within ``timeout_s`` (None waits indefinitely).
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        trouble = ""
        while deadline is None or time.monotonic() < deadline:
            try:
                task, trouble = await self.dataset_task(job_id), ""
            except Unavailable as error:
                trouble = f"; last error: {error.detail}"
            else:
                if task["status"] != RUNNING:
                    return task
            await asyncio.sleep(WAIT_POLL_S)
        raise TimeoutError(
            f"The task of job {job_id} was not finished after {timeout_s:g} s{trouble}."
        )

    async def _begin(
        self, path: str, key: str | None, of_project: str | None = None, /, **fields: Any
    ) -> types.TaskView:
        request = {name: value for name, value in fields.items() if value is not None}
        return await self._call(
            "POST",
            path,
            params={"project": of_project},
            body=msgspec.json.encode(request),
            key=key or new_key(),
        )


def parsing_document(options: Json) -> Json:
    """Convert ``Parsing`` options to the API's format, wrapping a single pattern or column name in a list."""
    return {
        name: [value]
        if name in ("include", "exclude", "columns") and isinstance(value, str)
        else value
        for name, value in options.items()
        if value is not None
    }


def _path(reference: str, *parts: str) -> str:
    if reference in ("", ".", ".."):  # these would resolve to another route
        raise InvalidRequest(f"{reference!r} names no dataset; write it like wiki or wiki@3.")
    return "/".join((_PATH, quote(reference, safe="@"), *parts))


class BlockingDatasetCalls:
    """Synchronous versions of the ``DatasetCalls`` methods, for ``Client``."""

    add_dataset = blocking(DatasetCalls.add_dataset)
    datasets = blocking(DatasetCalls.datasets)
    dataset = blocking(DatasetCalls.dataset)
    remove_dataset = blocking(DatasetCalls.remove_dataset)
    dataset_samples = blocking(DatasetCalls.dataset_samples)
    dataset_placement = blocking(DatasetCalls.dataset_placement)
    dataset_index = blocking(DatasetCalls.dataset_index)
    download_dataset_index = blocking(DatasetCalls.download_dataset_index)
    verify_dataset = blocking(DatasetCalls.verify_dataset)
    prepare_dataset = blocking(DatasetCalls.prepare_dataset)
    dataset_task = blocking(DatasetCalls.dataset_task)
    wait_for_dataset = blocking(DatasetCalls.wait_for_dataset)
