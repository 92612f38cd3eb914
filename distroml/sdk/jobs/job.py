"""``Job``: a handle to a submitted job, with an interface similar to ``concurrent.futures.Future``."""

from __future__ import annotations

import asyncio
import contextlib
import html
import os
import tempfile
import warnings
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast, overload

from distroml.client import downloads
from distroml.client.asynchronous import AsyncClient
from distroml.client.blocking import Client, run_on
from distroml.client.calls.experiments import TagsLike
from distroml.client.job_document import NOT_FINITE, format_metrics, numbers, shown_status, steps
from distroml.errors import Conflict, DistroMLError, NotFound
from distroml.model import TERMINAL, JobStatus
from distroml.sdk.jobs import call, windows_pickles
from distroml.sdk.jobs.connections import client_for
from distroml.sdk.jobs.functions import is_function

if TYPE_CHECKING:
    from distroml.client import types

_Result = TypeVar("_Result", covariant=True)

MAX_LINES: Final = 10_000
MAX_POINTS: Final = 10_000
DISPLAY_TIMEOUT_S: Final = 3.0
"""The timeout for querying the cluster when a notebook displays a job."""


class JobFailed(DistroMLError):
    """A job has ended without a result: it failed, or was stopped or cancelled."""

    slug, title, status, exit_code = "job-failed", "Job failed", 409, 1


class _Lines(str):
    """Text that a notebook or prompt shows line by line, not in quotes."""

    __repr__ = str.__str__


class Job(Generic[_Result]):
    """A handle to a job in a cluster.

    The job keeps running when this process exits, and ``Job(id)`` reconnects to it.

    Args:
        url: the cluster's nodes. Defaults to ``DISTROML_URL``.
    """

    def __init__(self, job_id: str, *, url: str | Sequence[str] | None = None) -> None:
        self.id = job_id
        self._urls = client_for(url).urls
        self._settled = False

    @property
    def _client(self) -> Client:
        return client_for(self._urls)

    def describe(self) -> types.JobView:
        """Return the API's description of the job, including its workers, step and specification."""
        return self._client.job(self.id)

    def status(self) -> str:
        """Return the job's status, such as QUEUED or RUNNING, and finally COMPLETED, FAILED, STOPPED or CANCELLED."""
        return shown_status(self.describe())

    def done(self) -> bool:
        """Return whether the job has finished, successfully or not."""
        return self.describe()["status"] in TERMINAL

    def wait(self, timeout: float | None = None) -> str:
        """Wait for the job to finish, and return its final status.

        Raises:
            TimeoutError: the job has not finished within ``timeout`` seconds.
        """
        return shown_status(self._ended(timeout))

    def result(self, timeout: float | None = None) -> _Result:
        """Wait for the job, and return the function's result on rank 0 or, for a script, the last value of each metric.

        Raises:
            Exception: the exception that the function raised, with the remote traceback as its cause.
            JobFailed: the job did not complete for another reason.
            TimeoutError: the job has not finished within ``timeout`` seconds. It keeps running.
        """
        job = self._ended(timeout)
        if job["status"] != JobStatus.COMPLETED:
            raise self._failure(job)
        return cast(_Result, self._returned() if is_function(job) else self.metrics())

    def __await__(self) -> Generator[Any, None, _Result]:
        """Wait for ``result()`` without blocking the event loop."""

        async def result() -> _Result:
            async with AsyncClient(self._urls) as client:
                await client.wait(self.id)
            return await asyncio.to_thread(self.result)

        return result().__await__()

    def logs(self, rank: int | None = None, *, tail: int = MAX_LINES) -> str:
        """Return the last ``tail`` lines of one rank's output, or of all ranks with each line prefixed by ``[rank]``."""
        self._settle()
        lines = self._client.logs(self.id, rank=rank, tail=tail)["lines"]
        form = "[{rank}] {line}" if rank is None else "{line}"
        return _Lines("\n".join(form.format_map(line) for line in lines))

    @overload
    def metrics(self) -> dict[str, float]: ...
    @overload
    def metrics(self, name: str) -> dict[int, float]: ...
    def metrics(self, name: str | None = None) -> dict[str, float] | dict[int, float]:
        """Return the values of the metric ``name`` by step or, without a name, the last value of every metric.

        A series of more than 10,000 points is downsampled.

        Raises:
            NotFound: the job has ended without such a metric.
        """
        self._settle()
        page = self._client.metrics(self.id, name=name, max_points=MAX_POINTS if name else 1)
        if name is None:
            return numbers(page["latest"], page.get(NOT_FINITE))
        series = page["series"][0]
        if not series["steps"] and self._settled:
            raise NotFound(
                f"Job {self.id} has no metric {name!r}; it has: {', '.join(page['names']) or 'none'}. A script reports one "
                f"with distroml.log({{{name!r}: value}})."
            )
        values = dict(zip(map(str, series["steps"]), series["values"], strict=True))
        return {int(step): value for step, value in numbers(values, series.get(NOT_FINITE)).items()}

    def files(self, path: str = "") -> list[str]:
        """Return the paths of the files that the job has written, optionally only those below ``path``."""
        files = self._client.files(self.id, downloads.folder_path(path) or None)["files"]
        paths = [file["path"] for file in files if file["type"] != "directory"]
        return [name for name in paths if not name.startswith(f"{call.DIRECTORY}/")]

    def download(
        self, path: str, target: str | os.PathLike[str] = ".", *, force: bool = False
    ) -> Path:
        """Download a file or directory of the job, and return its local path.

        The destination is ``target`` or, if that is a directory, a path inside it.

        Args:
            force: replace files that exist.
        """
        with contextlib.suppress(NotFound):  # a removed job still has its files
            for note in self.describe().get("unstored", ()):
                warnings.warn(
                    f"Job {self.id} has written more than this: {note['message']}.", stacklevel=2
                )
        result = run_on(
            self._client,
            lambda client: downloads.download(client, self.id, path, target, force=force),
        )
        if result.links_left_out:
            warnings.warn(result.note_on_links(), stacklevel=2)
        return result.target

    def summary(self) -> types.JobSummary:
        """Return the job's step, rate (``steps_per_s``), estimated remaining time (``eta_s``) and loss."""
        return self._client.summary(self.id)

    def label(
        self, *, tags: TagsLike = (), notes: str | None = None, group: str | None = None
    ) -> None:
        """Change the job's tags, notes or group. Tags that are not mentioned stay; the value None removes a tag."""
        self._client.label(self.id, tags=tags, notes=notes, group=group)

    def pause(self) -> None:
        """Request that the job save its state and free its slots. Its status becomes PAUSED once it has."""
        self._client.pause(self.id)

    def resume(self) -> None:
        """Resume a paused job from where it was paused."""
        self._client.resume(self.id)

    def stop(self) -> None:
        """Stop the job gracefully, unless it has already finished. A script gets SIGTERM and time to save."""
        try:
            self._client.stop(self.id)
        except Conflict:
            if not self.done():
                raise

    def cancel(self) -> bool:
        """Cancel the job immediately. Return False if it had already completed or failed."""
        try:
            self._client.cancel(self.id)
        except Conflict:
            return False
        return True

    def __repr__(self) -> str:
        return f"Job({self.id!r})"

    def _repr_html_(self) -> str:
        try:
            with Client(self._urls, timeout_s=DISPLAY_TIMEOUT_S) as client:
                rows = _summary(client.job(self.id))
        except DistroMLError as error:
            rows = [("job", self.id), ("status", error.detail)]
        cells = "".join(
            f'<tr><th>{html.escape(name)}</th><td style="text-align: left">{html.escape(value)}</td></tr>'
            for name, value in rows
        )
        return f'<table>{cells}</table><a href="{html.escape(self._urls[0])}/" target="_blank">dashboard</a>'

    def _ended(self, timeout_s: float | None) -> types.JobView:
        if timeout_s is not None and timeout_s <= 0 and self.done():
            return self.describe()
        return self._client.wait(self.id, timeout_s)

    def _settle(self) -> None:
        """If the job has finished, wait for its last logs and metrics, which can arrive after its final status.

        The job's stream ends only once they have arrived.
        """
        if not self._settled and self.done():
            list(self._client.stream(self.id, "now", types=("state",)))
            self._settled = True

    def _returned(self) -> Any:
        try:
            return self._unpickled(call.RESULT_FILE)
        except NotFound:
            raise JobFailed(
                f"Job {self.id} has ended, but its function did not return: it reached its time limit, or called sys.exit."
            ) from None
        except (ImportError, AttributeError) as error:
            error.add_note(
                f"The result of job {self.id} needs this on your machine. Install it, or return plain values such as loss.item()."
            )
            raise

    def _failure(self, job: types.JobView) -> Exception:
        """Return the exception to raise for a job that did not complete."""
        message = f"Job {self.id} ({job['name']}) is {shown_status(job)}: {job['reason']}"
        has_failed = job["status"] == JobStatus.FAILED
        incidents = self._client.incidents(self.id)["incidents"] if has_failed else []
        incidents = [incident for incident in incidents if incident.get("ends_generation", True)]
        if not incidents:
            return JobFailed(message)
        generation, cause = incidents[-1]["generation"], incidents[-1]["cause"]
        failed = JobFailed(f"{message}\n\n{cause['traceback'] or ''}".rstrip())
        if is_function(job):
            # The rank may have been killed, or its exception may not unpickle here. The traceback is the fallback.
            with contextlib.suppress(Exception):
                error: Exception = self._unpickled(
                    call.ERROR_FILE.format(generation=generation, rank=cause["rank"])
                )
                error.__cause__ = failed
                return error
        return failed

    def _unpickled(self, path: str) -> Any:
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "pickle")
            self._client.download_file(self.id, path, file)
            return windows_pickles.loads(file.read_bytes())


def urls_of(job: Job[Any]) -> Sequence[str]:
    """Return the URLs of the nodes of a job's cluster."""
    return job._urls


def _summary(job: types.JobView) -> list[tuple[str, str]]:
    return [
        ("job", f"{job['name']} ({job['job_id']})"),
        ("status", f"{shown_status(job)}: {job['reason']}"),
        ("workers", str(job["spec"]["resources"]["workers"])),
        ("step", steps(job)),
        ("restarts", str(job["restarts"])),
        *format_metrics(job, ".6g").items(),
    ]
