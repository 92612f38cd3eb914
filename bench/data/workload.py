"""How much the parts measure, on which files, and how those become registered datasets."""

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
    """How much is measured, and beside whom."""

    corpus: Corpus
    rounds: int
    hosts: int = 3
    """Of ``fetch``."""
    chunk_bytes: int = 2**20
    """Of ``fetch``, whose shares are no finer than a chunk. All other parts have the default."""
    shrunk: int = 1
    """``growth`` and ``large`` have that many times less."""
    peers: str = sys.executable
    """The interpreter that has them."""


FULL = Scale(corpus=Corpus(files=16, samples_per_file=8192), rounds=3)
QUICK = Scale(corpus=Corpus(files=8, samples_per_file=1024), rounds=1, chunk_bytes=2**16, shrunk=10)


def directory_of(bench: Bench[Scale], kind: str) -> Path:
    """Where the files of a format are, for all parts."""
    return bench.directory.parent / "files" / kind


async def files_of(bench: Bench[Scale], kind: str) -> Path:
    """The directory with the samples in one of ``samples.KINDS``."""
    directory = directory_of(bench, kind)
    if not directory.exists():
        bench.say(f"writing {bench.scale.corpus} as {kind}")
        await asyncio.to_thread(samples.write, bench.scale.corpus, kind, directory)
    return directory


async def register(client: AsyncClient, name: str, url: str, **parsing: Any) -> str:
    """The version that these files become, such as ``name@1``.

    Raises:
        Broken: they were refused.
    """
    task = await client.add_dataset(name, url, **parsing)
    task = await client.wait_for_dataset(task["job_id"], RUN_TIMEOUT_S)
    if task["status"] != "done" or task["dataset"] is None:
        raise Broken(f"{url} was not registered: {task['reason']}")
    return str(task["dataset"]["reference"])
