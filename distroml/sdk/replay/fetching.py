"""Download of a replay's inputs into a directory, with an ``order.json`` that specifies what to recompute."""

from __future__ import annotations

import asyncio
import math
import shutil
import tarfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from distroml.client import AsyncClient
from distroml.client.calls.datasets import absolute
from distroml.errors import Conflict, InvalidRequest, NotFound, PermissionDenied, StoreError
from distroml.model import trees
from distroml.sdk.replay import choosing

if TYPE_CHECKING:
    from distroml.client import types

MAX_POINTS = 10_000
MAX_COMPARED = 3
"""The number of checkpoints within the replayed range, newest first, that are downloaded for comparison."""
HISTORY_LAG_S = 3.0
POLL_S = 0.2

Document = dict[str, Any]


@dataclass(frozen=True)
class ReplayOptions:
    """The command-line options of a replay."""

    step: int
    from_step: int | None = None
    code: Path | None = None
    datasets: Sequence[str] = ()


@dataclass
class Fetcher:
    """A downloader that collects the inputs of one replay in ``directory``."""

    client: AsyncClient
    job: types.JobView
    wanted: ReplayOptions
    directory: Path
    tell: Callable[[str], None]

    @property
    def _job_id(self) -> str:
        return self.job["job_id"]

    async def write_order(self) -> None:
        """Download all inputs and write ``order.json``, in the format of ``runtime.control.replay_order.Order``.

        A client cannot import that class.
        """
        step, result = self.wanted.step, self.job["result"]
        inputs = await self._inputs()
        initial = inputs["initial"]
        beginning = initial["step"] if initial and not initial["weights_only"] else 0
        listed = (await self.client.checkpoints(self._job_id))["checkpoints"]
        kept = [checkpoint["step"] for checkpoint in listed if checkpoint["status"] == "COMMITTED"]
        choosing.check_step(self.job, step, beginning + 1, await self._last_step(beginning, kept))
        starts = choosing.starts(kept, step, self.wanted.from_step, beginning)
        read = [*(pin["dataset"] for pin in inputs["datasets"]), *inputs["opened"].values()]
        places = choosing.places_of(self.wanted.datasets, [_reference(version) for version in read])
        code_dir = await self._code()
        from_step, start = await self._start(starts, initial)
        final = result["state_digest"] if result and result["step"] == step else ""
        compared = [saved for saved in kept if from_step < saved <= step - bool(final)]
        order = {
            "inputs": inputs,
            "spec": self.job["spec"],
            "step": step,
            "from_step": from_step,
            "start": start,
            "compared": await self._compared(compared[-MAX_COMPARED:]),
            "final_digest": final,
            "code_dir": code_dir,
            "indexes": await self._indexes(
                [*read, *(v for versions in inputs["lineage"] for v in versions)]
            ),
            "places": {name: absolute(place) for name, place in places.items()},
            "losses": await self._losses(from_step + 1),
        }
        (self.directory / "order.json").write_bytes(msgspec.json.encode(order))
        origin = f"the checkpoint of step {from_step}" if from_step > beginning else "its beginning"
        self.tell(f"Replaying step {step} of job {self._job_id} from {origin}.")

    async def _inputs(self) -> types.ReplayInputs:
        try:
            return await self.client.replay_inputs(self._job_id)
        except NotFound:
            await self.client.job(self._job_id)
            raise Conflict("This cluster's version cannot serve a replay; upgrade it.") from None

    async def _last_step(self, beginning: int, kept: Sequence[int]) -> int:
        """Return the job's last completed step, given its initial step and the steps of its checkpoints (``kept``).

        The metrics are queried too, because after a failure they may be ahead of the job's recorded step.
        """
        last = max(self.job["step"], beginning, *kept)
        later = await self.client.metrics(self._job_id, name="loss", from_step=last + 1)
        return max([last, *(step for series in later["series"] for step in series["steps"])])

    # --- checkpoints -------------------------------------------------------------------------------------------

    async def _start(
        self, starts: Sequence[int], initial: types.InitialCheckpoint | None
    ) -> tuple[int, Document | None]:
        for step in starts:
            is_own = step > (initial["step"] if initial and not initial["weights_only"] else 0)
            if not is_own:
                return step, None if initial is None else await self._initial(initial)
            try:
                return step, await self._export(self._job_id, step)
            except (NotFound, StoreError) as error:
                if step == starts[-1]:
                    raise
                self.tell(f"The checkpoint of step {step} cannot be used: {error.detail}")
        raise AssertionError("there is always a start")

    async def _initial(self, initial: types.InitialCheckpoint) -> Document:
        try:
            return await self._export(initial["job_id"], initial["step"])
        except NotFound:
            raise NotFound(
                f"Job {self._job_id} began from the checkpoint of step {initial['step']} of job {initial['job_id']}, which is gone. "
                f"Only steps after one of its own checkpoints can be replayed: see 'distroml checkpoint list {self._job_id}'."
            ) from None

    async def _compared(self, steps: Sequence[int]) -> list[Document]:
        exports = []
        for step in steps:
            try:
                exports.append(await self._export(self._job_id, step))
            except (NotFound, StoreError) as error:
                self.tell(f"The checkpoint of step {step} is not compared: {error.detail}")
        return exports

    async def _export(self, job_id: str, step: int) -> Document:
        detail = await self.client.checkpoint(job_id, step)
        path = self.directory / f"{job_id}-{step}.safetensors"
        await self.client.export_checkpoint(job_id, step, path, everything=True, values=True)
        names = {_whole_name(tensor) for tensor in detail["tensors"]}
        return {**detail, "tensors": None, "path": str(path), "names": sorted(names)}

    # --- code, data and history --------------------------------------------------------------------------------

    async def _code(self) -> str:
        if (own := self.wanted.code) is not None:
            if not own.is_dir():
                raise InvalidRequest(f"--code {own}: this is not a directory.")
            return str(own.absolute())
        if not self.job["spec"].get("code"):
            return ""
        archive, target = self.directory / "code.tar", self.directory / "code"
        try:
            await self.client.download_code(self._job_id, archive)
        except PermissionDenied:
            raise PermissionDenied(
                f"Only those who may submit to project '{self.job['project']}' can read the code of its jobs. If you have a copy, "
                "name it with --code DIRECTORY."
            ) from None
        await asyncio.to_thread(unpack, archive, target)
        return str(target)

    async def _indexes(self, versions: Sequence[types.DatasetVersion]) -> dict[str, str]:
        """Download the datasets' indexes and return their paths by reference.

        Removed datasets are skipped. The replay reports an error if it needs one of them.
        """
        paths = {}
        for number, reference in enumerate(dict.fromkeys(map(_reference, versions))):
            path = self.directory / f"index-{number}"
            try:
                await self.client.download_dataset_index(
                    reference, path, project=self.job["project"]
                )
            except NotFound:
                continue
            paths[reference] = str(path)
        return paths

    async def _losses(self, first: int) -> dict[int, str]:
        """Return the recorded losses from step ``first`` to the replayed step, as hex floats by step.

        For a running job, wait briefly for the replayed step's loss to arrive.
        """
        last = self.wanted.step
        losses: dict[int, str] = {}
        for begin in range(first, last + 1, MAX_POINTS):
            losses |= await self._page(begin, min(last, begin + MAX_POINTS - 1))
        deadline = time.monotonic() + HISTORY_LAG_S * (self.job["status"] == "RUNNING")
        while last not in losses and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)
            losses |= await self._page(max(first, last - MAX_POINTS + 1), last)
        return losses

    async def _page(self, first: int, last: int) -> dict[int, str]:
        page = await self.client.metrics(
            self._job_id, name="loss", from_step=first, to_step=last, max_points=MAX_POINTS
        )
        losses = {}
        for series in page["series"]:
            special = series.get("not_finite", {})
            for step, value in zip(series["steps"], series["values"], strict=True):
                losses[step] = float(
                    special.get(str(step), math.nan) if value is None else value
                ).hex()
        return losses


def _reference(version: types.DatasetVersion) -> str:
    return f"{version['name']}@{version['version']}"


def _whole_name(tensor: types.TensorView) -> str:
    """Return a tensor's name without the region suffix of a partial tensor, as in ``name[0:8]``."""
    is_part = "region" in tensor and tensor["shape"] != tensor["region"]["shape"]
    return tensor["name"].rpartition("[")[0] if is_part else tensor["name"]


def unpack(archive: Path, target: Path) -> None:
    """Extract a code archive into ``target`` and delete it. Raise ``InvalidTree`` if it would write outside ``target``."""
    with tarfile.open(archive) as tar:
        members = tar.getmembers()
        entries = (trees.Entry(path=member.name, link=member.linkname) for member in members)
        trees.check_code(trees.check(trees.tree_of(entries)))
        target.mkdir()
        for member in members:
            path = target / member.name
            (path if member.isdir() else path.parent).mkdir(parents=True, exist_ok=True)
            if member.issym():
                path.symlink_to(member.linkname)
            elif member.isfile() and (contents := tar.extractfile(member)):
                with path.open("xb") as file:
                    shutil.copyfileobj(contents, file)
                path.chmod(member.mode & 0o755)
    archive.unlink()
