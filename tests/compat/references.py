"""The bits in which an archive's own commit ends its unfinished jobs on this machine.

The digests in an archive hold for the processor that made it. Training from the start is no reference either: the
checkpoint in the archive has that processor's rounding in it. So the nodes of that commit go on from the same archive here,
once on each machine; their results are kept in ``~/.cache/distroml-tests``, which may be deleted at any time.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import platform
import tempfile
from collections.abc import Awaitable, Callable
from importlib.metadata import version
from pathlib import Path

import msgspec

from distroml.local_cluster import LocalCluster
from tests.compat.store import SLOTS, commit_of, open_archive, results_of
from tests.compat.versions import need_package
from tests.warm.client import warm_earlier

Digests = dict[str, str]
"""By the name of the job."""

_OF_PROCESSOR = frozenset(
    {"vendor_id", "cpu family", "model", "model name", "stepping", "cache size", "flags"}
    | {"CPU implementer", "CPU variant", "CPU part", "Features"}
)
"""In /proc/cpuinfo, of x86 and of ARM."""
_CHOOSE_KERNELS = ("ATEN_", "DNNL_", "MKL_", "ONEDNN_", "OPENBLAS_")
"""Prefixes of variables."""


async def state_digests(archive: Path) -> Digests:
    """Skips the test where they are not kept and the clone lacks the commit."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "distroml-tests"
    return await kept(cache / file_name(archive), lambda: _resume(archive))


def file_name(archive: Path) -> str:
    """It changes with all that decides the bits."""
    lines = (line.partition(":") for line in Path("/proc/cpuinfo").read_text().splitlines())
    facts = [
        archive.read_bytes(),
        sorted({(name, value) for name, _, value in lines if name.strip() in _OF_PROCESSOR}),
        sorted(one for one in os.environ.items() if one[0].startswith(_CHOOSE_KERNELS)),
        [version("torch"), version("numpy"), platform.python_version(), *platform.libc_ver()],
    ]
    return f"{commit_of(archive)}-{hashlib.sha256(msgspec.json.encode(facts)).hexdigest()}.json"


async def kept(file: Path, compute: Callable[[], Awaitable[Digests]]) -> Digests:
    """What the file has, or else what is computed. Processes that compute it at the same time each replace the file whole."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=Digests)  # noqa: ASYNC240 - nothing else runs
    digests = await compute()
    with contextlib.suppress(OSError):  # a home that cannot be written costs only time
        file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=file.parent, delete=False) as fresh:
            fresh.write(msgspec.json.encode(digests))
        os.replace(fresh.name, file)
    return digests


async def _resume(archive: Path) -> Digests:
    options = warm_earlier(need_package(commit_of(archive)).environ)
    with tempfile.TemporaryDirectory(prefix="dml-") as place:
        known = open_archive(archive, Path(place))
        cluster = LocalCluster(Path(place), slots=SLOTS, auth=bool(known.team), **options)
        async with cluster, cluster.client() as client:
            results = await results_of(client, known.unfinished)
    return {name: result["state_digest"] for name, result in results.items()}
