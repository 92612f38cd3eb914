"""Jobs that leave files with unique contents, and the ledger of what the cluster has acknowledged about them.

Each result has a project of its own, so the quota shows what is counted for it alone.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from chaos.pools.admin import Admin, Refused
from chaos.pools.cloud import POOL
from chaos.records import Home, ResultFile, Stage
from chaos.specs import PATIENCE, RESULT
from distroml.model import TERMINAL

FILE_BYTES = 50_000
"""The size of a result file. It far exceeds a job's metadata, which therefore cannot mask an uncounted file."""
MODEL, REPORT = "model.json", "../report.json"
CHECKPOINT_STEP = 2
FINAL_EXIT_CODE = 78


class Shape(StrEnum):
    """The type of output that a job produces."""

    FILES = "files"
    """A script saves a draft and replaces it before it exits."""
    BESIDE = "beside"
    """The script also writes a file next to its working directory."""
    FAILED = "failed"
    """The script fails permanently after its last write."""
    CHAIN = "chain"
    """A second job waits for the script and converts its file."""
    CHECKPOINT = "checkpoint"
    """A tiny built-in model trains for two steps."""


class Result(Struct):
    """One job or chain, and the files that it is known to write."""

    project: str
    shape: Shape
    home: Home
    job_ids: list[str] = []
    files: list[ResultFile] = []
    stage: Stage = Stage.SUBMITTED


class Ledger:
    """A client that submits, removes and frees results and tracks their stages. Its methods raise ``Refused``.

    Args:
        gates: a directory shared by all hosts. A script finishes once a file named after its project appears there.
        store: the directory of the shared store.
    """

    def __init__(self, admin: Admin, gates: Path, store: Path) -> None:
        self._admin, self._gates, self._store = admin, gates, store
        gates.mkdir()
        self.results: list[Result] = []

    def having(self, *stages: Stage) -> list[Result]:
        return [result for result in self.results if result.stage in stages]

    async def submit(self, shape: Shape, home: Home) -> Result:
        """Submit the jobs of a new result to the pool. Scripts run until ``let_end``."""
        result = Result(f"{shape}-{home}-{len(self.results)}", shape, home)
        await self._admin.do("POST", "/api/projects", {"name": result.project})
        if shape is Shape.CHECKPOINT:
            seed = len(self.results)
            await self._submit(
                result, model="mlp", dataset="synthetic", steps=CHECKPOINT_STEP, seed=seed
            )
        else:
            await self._submit_scripts(result)
        self.results.append(result)
        return result

    async def _submit_scripts(self, result: Result) -> None:
        name, gate = result.project, shlex.quote(str(self._gates / result.project))
        homes = {MODEL: result.home} | ({REPORT: Home.NODE} if result.shape is Shape.BESIDE else {})
        lines = [
            f"[ -e {MODEL} ] || echo '\"draft of {name}\"' > {MODEL}",
            f"until [ -e {gate} ]; do sleep 0.2; done",
            *(f"printf '\"%-{FILE_BYTES - 2}s\"' '{path} of {name}' > {path}" for path in homes),
            f"exit {FINAL_EXIT_CODE if result.shape is Shape.FAILED else 0}",
        ]
        first = await self._submit(result, script=_shell(lines))
        result.files = [_file(first, path, f"{path} of {name}", at) for path, at in homes.items()]
        if result.shape is Shape.CHAIN:
            script = _shell([f"tr a-z A-Z < {MODEL} > next", f"mv next {MODEL}"])
            second = await self._submit(result, script=script, after=first)
            result.files.append(_file(second, MODEL, f"{MODEL} of {name}".upper(), result.home))

    async def _submit(self, result: Result, **fields: Any) -> str:
        store = self._store.as_uri() if result.home is Home.SHARED else "local"
        spec = {
            "name": RESULT,
            "project": result.project,
            "node_selector": f"pool={POOL}",
            "resources": {"workers": 1},
            "checkpointing": {"store": store},
            "max_restarts": PATIENCE,
        }
        result.job_ids.append((await self._admin.do("POST", "/api/jobs", spec | fields))["job_id"])
        return result.job_ids[-1]

    def let_end(self, result: Result) -> None:
        (self._gates / result.project).touch()

    def may_end(self, result: Result) -> bool:
        return result.shape is Shape.CHECKPOINT or (self._gates / result.project).exists()

    async def poll(self, result: Result, disks: Iterable[Path]) -> str:
        """Mark a result as ``ENDED`` if its jobs have finished. Otherwise describe the first unfinished job."""
        for job_id in result.job_ids:
            job = await self._admin.read(f"/api/jobs/{job_id}")
            description = f"{job_id} of {result.project} is {job['status']}: {job['reason']}"
            if job["status"] not in TERMINAL:
                return description
            if job["status"] != ("FAILED" if result.shape is Shape.FAILED else "COMPLETED"):
                raise Refused(description)
        if result.shape is Shape.CHECKPOINT:
            result.files = [_shard(result, disks)]
        result.stage = Stage.ENDED
        return ""

    async def remove(self, result: Result) -> None:
        for job_id in reversed(result.job_ids):
            await self._admin.do("DELETE", f"/api/jobs/{job_id}", only="remove")
        result.stage = Stage.REMOVED

    async def free(self, result: Result) -> None:
        request = {"all": True, "project": result.project}
        await self._admin.do("POST", "/api/checkpoints/free", request)
        result.stage = Stage.FREED

    def files(self) -> list[ResultFile]:
        """Return the files of all results, each with its project and stage."""
        return [
            replace(file, project=result.project, stage=result.stage)
            for result in self.results
            for file in result.files
            # Removing a job deletes what it wrote beside its working directory.
            if (result.stage, file.home) != (Stage.REMOVED, Home.NODE)
        ]


def digest_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _shell(lines: Iterable[str]) -> str:
    return shlex.join(["sh", "-ec", "; ".join(lines)])


def _file(job_id: str, path: str, text: str, home: Home) -> ResultFile:
    digest = digest_of(f'"{text.ljust(FILE_BYTES - 2)}"'.encode())
    return ResultFile(job_id=job_id, path=path, home=home, size_bytes=FILE_BYTES, sha256=digest)


def _shard(result: Result, disks: Iterable[Path]) -> ResultFile:
    """Find the newest shard of a job that has just completed: unlike a script's files, its bytes are not known beforehand."""
    (job_id,) = result.job_ids
    pattern = f"{job_id}/*/checkpoints/*/*.safetensors"
    shards = [path for disk in disks for at in (disk, disk / "store") for path in at.glob(pattern)]
    if not shards:
        raise Refused(f"{job_id} of {result.project} is COMPLETED, and no disk has its checkpoint")
    shard = max(shards, key=lambda path: path.stat().st_mtime)
    content = shard.read_bytes()
    return ResultFile(
        job_id=job_id,
        path=shard.name,
        home=result.home,
        size_bytes=len(content),
        sha256=digest_of(content),
    )
