"""Runs a script without torch under the drill's observer, and proposes its patch."""

from __future__ import annotations

import contextlib
import itertools
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from distroml.client.code.package import pack
from distroml.local_cluster.drill.patch import files
from distroml.local_cluster.drill.patch.proposal import Proposal, propose
from distroml.local_cluster.drill.patch.stacks import Stack
from distroml.runtime.script.inside.injected.drill.rounds import Observer

UPDATES = 10


class Enough(BaseException):
    """The drill has seen its steps."""


class Batch:
    """Like a tensor, it is told from the one before only by its identity."""

    def chunks(self) -> list[Batch]:
        return [Batch(), Batch()]


class Loader:
    def __init__(self, length: int) -> None:
        self._length = length

    def __iter__(self) -> Any:
        return ((Batch(), Batch()) for _ in range(self._length))


def run(folder: Path, sources: dict[str, bytes], observer: Observer | None = None) -> int:
    """Run the files in order, each with the globals of those before, for at most ``UPDATES`` updates. Return their number."""
    updates: list[object] = []

    class Optimizer:
        def __init__(self) -> None:
            if observer:
                observer.made(self)

        def step(self, *_: object) -> None:
            if observer:
                observer.updated(id(self), len(updates) + 1)
            updates.append(self)
            if len(updates) == UPDATES:
                raise Enough

    names: dict[str, Any] = {"Optimizer": Optimizer, "Loader": Loader, "Batch": Batch}
    names |= {"opt": Optimizer(), "long": Loader(1000), "short": Loader(3), "tqdm": iter}
    names |= {"args": SimpleNamespace(epochs=9, runs=1, seeds=[0]), "itertools": itertools}

    def execute(name: str) -> None:
        own = names | {"__name__": Path(name).stem}
        exec(compile(sources[name], folder / name, "exec"), own)
        names.update(own)

    with contextlib.suppress(Enough):
        list(map(execute, sources))  # the observer would see a ``for`` statement
    return len(updates)


def proposal_for(tmp_path: Path, sources: dict[str, str | bytes] | str | bytes) -> Proposal:
    return propose(*observed(tmp_path, sources))


def observed(
    tmp_path: Path, sources: dict[str, str | bytes] | str | bytes
) -> tuple[list[Stack], dict[str, bytes]]:
    """Return the stacks of a run of files in ``tmp_path/code``, and the files. A single source is ``train.py``."""
    named = sources if isinstance(sources, dict) else {"train.py": sources}
    contents = {
        name: textwrap.dedent(text).lstrip("\n").encode() if isinstance(text, str) else text
        for name, text in named.items()
    }
    folder, stacks = tmp_path / "code", tmp_path / "stacks.jsonl"
    for name, data in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    observer = Observer(str(stacks), str(folder))
    # The stack of a thread ends before pytest's own loops.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run, folder, contents, observer).result()
    return files.observed(stacks, pack(folder, with_git=False))
