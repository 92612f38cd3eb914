"""Uploads ``chaos.scripts`` as a job's code, and reads the evidence that the scripts recorded."""

from __future__ import annotations

import logging
import shutil
import tempfile
import time
from pathlib import Path

import msgspec

from chaos.records import ScriptRan
from chaos.scripts import witness
from chaos.specs import Spec
from chaos.target import Target
from distroml.client.asynchronous import AsyncClient
from distroml.errors import DistroMLError

WITNESSES = "witnesses"
"""The subdirectory of a run that holds the witness files."""
UPLOAD_TIMEOUT_S = 10.0

_log = logging.getLogger(__name__)


async def ship(target: Target, node: str, stamp: str) -> Spec | None:
    """Upload the scripts to a node. Return the spec fields needed to run them, or None if the upload fails.

    Args:
        stamp: a unique string to include as a file, so that no node has this job's code yet.
    """
    witnesses = target.folder / WITNESSES
    witnesses.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="chaos-code-") as scratch:
        digest = stage(Path(scratch), stamp)
        try:
            async with AsyncClient(target.nodes[node].url, timeout_s=UPLOAD_TIMEOUT_S) as client:
                code = await client.upload_code(scratch)
        except DistroMLError as error:
            _log.info("node %s did not take the code: %s", node, error)
            return None
    return {"code": code, "env": {witness.DIRECTORY: str(witnesses), witness.SUBMITTED: digest}}


def stage(directory: Path, stamp: str) -> str:
    """Copy the scripts into a directory and return the digest that they should report."""
    package = directory / "chaos/scripts"
    source = Path(witness.__file__).parent
    shutil.copytree(source, package, ignore=shutil.ignore_patterns("__pycache__"))
    (package.parent / "__init__.py").touch()
    (package / "stamp").write_text(stamp)
    return witness.digest_of(package)


def witnessed(folder: Path, now_s: float) -> list[ScriptRan]:
    """Read all script starts of a run, sorted by time. ``now_s`` is the current time on the run's clock."""
    offset_s = now_s - time.monotonic()
    starts = []
    for path in (folder / WITNESSES).glob("*"):
        if lines := path.read_bytes().split(b"\n")[:-1]:  # empty if killed before its first record
            start = msgspec.json.decode(lines[0])
            until_s = max(map(float, lines[1:]), default=start["at_s"])
            times = {"at_s": start["at_s"] + offset_s, "until_s": until_s + offset_s}
            starts.append(msgspec.convert(start | times, ScriptRan))
    return sorted(starts, key=lambda start: start.at_s)
