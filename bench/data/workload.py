"""The sizes of the data benchmark, and helpers that write and register its files."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.data import samples
from bench.data.samples import Corpus
from bench.ours import RUN_TIMEOUT_S
from bench.parts import Bench
from bench.processes import Broken
from distroml.client import AsyncClient


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes, repetitions and baseline interpreter of the data benchmark."""

    corpus: Corpus
    rounds: int
    hosts: int = 3
    """The number of hosts in the ``fetch`` part."""
    chunk_bytes: int = 2**20
    """The chunk size in ``fetch``, which limits how evenly hosts can share the data. Other parts use the default."""
    shrunk: int = 1
    """The factor by which ``growth`` and ``large`` are scaled down."""
    peers: str = sys.executable
    """The Python interpreter that has the baselines installed."""


FULL = Scale(corpus=Corpus(files=16, samples_per_file=8192), rounds=3)
QUICK = Scale(corpus=Corpus(files=8, samples_per_file=1024), rounds=1, chunk_bytes=2**16, shrunk=10)


def directory_of(bench: Bench[Scale], kind: str) -> Path:
    """Return the directory for the files of a format, which all parts share."""
    return bench.directory.parent / "files" / kind


async def files_of(bench: Bench[Scale], kind: str) -> Path:
    """Return the directory with the samples in one of ``samples.KINDS``, writing them first if necessary."""
    directory = directory_of(bench, kind)
    if not directory.exists():
        bench.say(f"writing {bench.scale.corpus} as {kind}")
        await asyncio.to_thread(samples.write, bench.scale.corpus, kind, directory)
    return directory


async def register(client: AsyncClient, name: str, url: str, **parsing: Any) -> str:
    """Register files as a dataset and return the version's reference, such as ``name@1``.

    Raises:
        Broken: the registration failed.
    """
    task = await client.add_dataset(name, url, **parsing)
    task = await client.wait_for_dataset(task["job_id"], RUN_TIMEOUT_S)
    if task["status"] != "done" or task["dataset"] is None:
        raise Broken(f"{url} was not registered: {task['reason']}")
    return str(task["dataset"]["reference"])
