"""Validates and submits an allocation's job, or finds it if an earlier allocation submitted it.

The arguments are passed to ``distroml submit`` itself, so they have exactly the same meaning.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from distroml.client import Json
from distroml.client.login.credentials_file import FILE_VARIABLE
from distroml.common.decoders import decode_json
from distroml.deploy.slurm.cluster import CALL_TIMEOUT_S
from distroml.errors import Conflict, InvalidSpec
from distroml.model import TERMINAL, JobStatus

TAG: Final = "slurm-request"
"""The job tag that holds the request's digest.

It is committed atomically with the job, so a crash cannot cause a duplicate submission.
"""
_OF_ANOTHER_CLUSTER: Final = frozenset(
    {"DISTROML_URL", "DISTROML_TOKEN", "DISTROML_TOKEN_FILE", "DISTROML_CA_FILE"}
)


class Request(Struct, frozen=True):
    """The arguments for ``distroml submit``, and the job spec that they produce."""

    arguments: Sequence[str]
    document: Json

    @property
    def digest(self) -> str:
        """A hash of the job spec, which identifies the request across allocations.

        It excludes the code, whose directory changes with every Slurm output file.
        """
        return hashlib.sha256(msgspec.json.encode(self.document, order="sorted")).hexdigest()[:16]


def earlier_job(request: Request, tagged: Sequence[Json]) -> Json | None:
    """Return the job in ``tagged`` that matches the request, or None if a new one is needed.

    Failed and cancelled jobs do not match.

    Raises:
        Conflict: another request's job is unfinished. Most likely its file was edited since.
    """
    for job in tagged:
        is_over = job["status"] in (JobStatus.FAILED, JobStatus.CANCELLED)
        if job["tags"][TAG] == request.digest and not is_over:
            return job
    for job in tagged:
        if job["status"] not in TERMINAL:
            raise Conflict(
                f"The state directory has the unfinished job {job['job_id']} ({job['name']}), whose specification "
                "differs. Give the same file and options to resume it, or another state directory for a new run."
            )
    return None


async def read(arguments: Sequence[str], credentials: Path) -> Request:
    """Validate submit arguments with a dry run, which needs no cluster. Raise InvalidSpec on error."""
    document, _ = await _submit(["--dry-run", *arguments], credentials)
    return Request(arguments, document)


async def submit(request: Request, credentials: Path) -> tuple[Json, str]:
    """Submit the request, and return the job and the command's stderr. Raise InvalidSpec on error."""
    return await _submit([f"--tag={TAG}={request.digest}", *request.arguments], credentials)


async def _submit(arguments: Sequence[str], credentials: Path) -> tuple[Json, str]:
    environ = {name: text for name, text in os.environ.items() if name not in _OF_ANOTHER_CLUSTER}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "distroml.cli.main", "--json", "submit", "--detach"),
        f"--timeout={CALL_TIMEOUT_S}",
        *arguments,
        env=environ | {FILE_VARIABLE: str(credentials)},
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=PIPE,  # Slurm's output file may be in the code, and must not grow during the upload
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    notes = errors.decode(errors="replace").strip()
    if process.returncode:
        raise InvalidSpec(f"The job was not submitted: {notes.removeprefix('distroml: ')}")
    return decode_json(output), notes
