"""The harness's side of ``chaos.scripts``: uploads them for a job, and reads what they have written down."""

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
"""In the folder of a run."""
UPLOAD_TIMEOUT_S = 10.0

_log = logging.getLogger(__name__)


async def ship(target: Target, node: str, stamp: str) -> Spec | None:
    """Upload the scripts to a node; the fields that a job needs to run them, or None where the node cannot take them now.

    Args:
        stamp: goes along as a file, so that each job has code of its own, which no node has yet.
    """
    witnesses = target.folder / WITNESSES
    witnesses.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="chaos-code-") as place:
        digest = stage(Path(place), stamp)
        try:
            async with AsyncClient(target.nodes[node].url, timeout_s=UPLOAD_TIMEOUT_S) as client:
                code = await client.upload_code(place)
        except DistroMLError as error:
            _log.info("node %s did not take the code: %s", node, error)
            return None
    return {"code": code, "env": {witness.DIRECTORY: str(witnesses), witness.SUBMITTED: digest}}


def stage(directory: Path, stamp: str) -> str:
    """Copy the scripts into a directory; the digest that they will find of themselves."""
    package = directory / "chaos/scripts"
    source = Path(witness.__file__).parent
    shutil.copytree(source, package, ignore=shutil.ignore_patterns("__pycache__"))
    (package.parent / "__init__.py").touch()
    (package / "stamp").write_text(stamp)
    return witness.digest_of(package)


def witnessed(folder: Path, now_s: float) -> list[ScriptRan]:
    """All starts of scripts in a run, in their order, on the clock that now shows ``now_s``."""
    offset_s = now_s - time.monotonic()
    found = []
    for path in (folder / WITNESSES).glob("*"):
        if lines := path.read_bytes().split(b"\n")[:-1]:  # else it was killed before it had looked
            start = msgspec.json.decode(lines[0])
            until_s = max(map(float, lines[1:]), default=start["at_s"])
            times = {"at_s": start["at_s"] + offset_s, "until_s": until_s + offset_s}
            found.append(msgspec.convert(start | times, ScriptRan))
    return sorted(found, key=lambda one: one.at_s)
