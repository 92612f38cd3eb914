"""A per-machine cache for the reference results of programs that are not ours or no longer change.

The cache is in ``~/.cache/distroml-tests``, which may be deleted at any time. Never cache what the current package
computes.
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

Digests = dict[str, str]

_OF_PROCESSOR = frozenset(
    {"vendor_id", "cpu family", "model", "model name", "stepping", "cache size", "flags"}
    | {"CPU implementer", "CPU variant", "CPU part", "Features"}
)
"""The fields of /proc/cpuinfo that identify an x86 or ARM processor."""
_CHOOSE_KERNELS = ("ATEN_", "DNNL_", "MKL_", "ONEDNN_", "OPENBLAS_")
"""Prefixes of the environment variables that affect which kernels the math libraries choose."""


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "distroml-tests"


def file_for(name: str, *inputs: bytes | str) -> Path:
    """Return the path of a cached reference result, keyed by the inputs and by all else that affects its bits."""
    lines = (line.partition(":") for line in Path("/proc/cpuinfo").read_text().splitlines())
    facts = [
        inputs,
        sorted({(field, value) for field, _, value in lines if field.strip() in _OF_PROCESSOR}),
        sorted(one for one in os.environ.items() if one[0].startswith(_CHOOSE_KERNELS)),
        [version("torch"), version("numpy"), platform.python_version(), *platform.libc_ver()],
    ]
    return cache_folder() / f"{name}-{hashlib.sha256(msgspec.json.encode(facts)).hexdigest()}.json"


async def kept(file: Path, compute: Callable[[], Awaitable[Digests]]) -> Digests:
    """Return the digests cached in ``file``, or compute and cache them.

    Processes that compute them at the same time each replace the file atomically.
    """
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=Digests)  # noqa: ASYNC240 - nothing else runs
    digests = await compute()
    with contextlib.suppress(OSError):  # a home that cannot be written costs only time
        file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=file.parent, delete=False) as fresh:
            fresh.write(msgspec.json.encode(digests))
        os.replace(fresh.name, file)
    return digests
