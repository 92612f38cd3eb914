"""Saves in the style of Hugging Face's Trainer: write ``out/checkpoint-STEP/`` in place, resume from the newest."""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from chaos.scripts.witness import RUNNING, SAVING, Witness, name_process

OUT = Path("out")
RESULT = OUT / "result.json"
KEEP_LAST = 3
HALF_WRITTEN_S = 0.2
"""How long each save stays half written, so that faults can hit it in that state."""


class Save(NamedTuple):
    """The saved state that a script resumes from. Step 0 means that there is no save."""

    step: int = 0
    state: str = ""
    damage: str = ""


def write(save: Save, own: Iterable[int], shards: int, barrier: Callable[[], object]) -> None:
    """Write the shards numbered in ``own``, out of ``shards`` in total. All ranks must call this.

    The files stay open from before any rank's first byte until after the last, even on an error. A save that stalled
    with all files closed would look complete, so that must not happen however busy the machine is.
    """
    directory = OUT / f"checkpoint-{save.step}"
    files = {}
    for shard in own:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(
            directory / f"shard-{shard}.json", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644
        )
        files[descriptor] = json.dumps([shard, shards, save.state]).encode()
    barrier()
    for descriptor, content in files.items():
        _write_all(descriptor, content[: len(content) // 2])
    if files:
        name_process(SAVING)
        time.sleep(HALF_WRITTEN_S)
        name_process(RUNNING)
    for descriptor, content in files.items():
        _write_all(descriptor, content[len(content) // 2 :])
    barrier()
    for descriptor in files:
        os.close(descriptor)
    if files:
        for step in _steps()[:-KEEP_LAST]:
            shutil.rmtree(OUT / f"checkpoint-{step}", ignore_errors=True)


def _write_all(descriptor: int, content: bytes) -> None:
    while content:
        content = content[os.write(descriptor, content) :]


def newest() -> Save:
    """Read the save with the highest step, and describe any damage to it."""
    steps = _steps()
    if not steps:
        return Save()
    step, shards = steps[-1], []
    for path in sorted((OUT / f"checkpoint-{step}").iterdir()):
        try:
            shards.append(json.loads(path.read_bytes()))
        except ValueError:
            return Save(step, damage=f"{path.name} is cut short or garbled")
    if not shards:
        return Save(step, damage="it is empty")
    _, count, state = shards[0]
    if sorted(shards) != [[shard, count, state] for shard in range(count)]:
        listing = ", ".join(f"{shard} of {count}" for shard, count, _ in shards)
        return Save(step, damage=f"shards are missing or differ; it has {listing}")
    return Save(step, state)


def resume(witness: Witness) -> Save:
    """Read the newest save and report it to the witness.

    Raises:
        RuntimeError: the save is damaged.
    """
    save = newest()
    witness.found(step=save.step, state=save.state, damage=save.damage)
    if save.damage:
        raise RuntimeError(f"checkpoint-{save.step} cannot be read: {save.damage}")
    return save


def write_result(digest: str) -> None:
    OUT.mkdir(exist_ok=True)
    RESULT.write_text(json.dumps(digest))


def step_of(path: str) -> int:
    """Return the step of the save that a path belongs to, or 0 if it belongs to none."""
    match = re.search(r"checkpoint-(\d+)", path)
    return int(match[1]) if match else 0


def _steps() -> list[int]:
    return sorted(step_of(path.name) for path in OUT.glob("checkpoint-*"))
