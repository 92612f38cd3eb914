"""What an archive of kept states holds, and how it is made: ``python -m tests.compat.kept.archives``.

It has a folder for each kind of loop, with the scripts and the state directory of a run that has failed, and ``known.json``.
"""

from __future__ import annotations

import inspect
import io
import json
import os
import pickletools
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path
from pkgutil import resolve_name

import msgspec

from distroml.runtime.checkpoint.kept.folder import StateFolder
from tests.compat.versions import ROOT, unpack
from tests.launcher.launches import OURS, TIMEOUT_S, TORCHRUN

ARCHIVES = Path(__file__).parent
KNOWN, STATE = "known.json", "state"
RANKS = {"epochs": 2, "steps": 1, "accelerate": 2}
FAILING_UPDATE = 7
_INSIDE = "distroml.runtime.script.inside"
ALSO_PICKLED = (
    f"{_INSIDE}.fronts.frameworks.lightning.fit:Position",
    f"{_INSIDE}.fronts.frameworks.trainer.training:Position",
    f"{_INSIDE}.state.loaders.streams:Checkpoint",
    f"{_INSIDE}.state.loaders.values:Contents",
    f"{_INSIDE}.state.loaders.values:Special",
    f"{_INSIDE}.state.logs.ends:Deflation",
    f"{_INSIDE}.state.capture.byte_logs:_received",
)
"""Classes that only the states of other scripts have."""


class Known(msgspec.Struct, frozen=True):
    """What the build that made an archive knew."""

    options: dict[str, str]
    """By kind of loop, the options of ``distroml-run``."""
    steps: dict[str, int]
    """The step of each state."""
    updates: dict[str, dict[int, dict[str, float]]]
    """The sum of each tensor after each update of an undisturbed run under torchrun."""
    pickled: dict[str, list[str]]
    """Our classes and functions that the pickles name, with their fields."""


def archives() -> list[Path]:
    return sorted(ARCHIVES.glob("*.tar.xz"))


def open_archive(path: Path, folder: Path) -> Known:
    with tarfile.open(path) as tar:
        unpack(tar, folder)
    return msgspec.json.decode((folder / KNOWN).read_bytes(), type=Known)


def updates_in(output: str) -> dict[int, dict[str, float]]:
    return {int(at): json.loads(sums) for at, sums in re.findall(r"update (\d+) (.*)", output)}


def fields_of(name: str) -> dict[str, bool]:
    """Return the members of an enum, or the parameters of another class or function, and whether each is optional."""
    found = resolve_name(name)
    if isinstance(found, type) and issubclass(found, Enum):
        return {repr(member.value): True for member in found}
    try:
        parameters = inspect.signature(found).parameters
    except ValueError:  # it has the constructor of a built-in type
        return {}
    return {key: given.default is not given.empty for key, given in parameters.items()}


def _names_in(data: bytes) -> Iterator[str]:
    """Yield the classes and functions that a pickle names, and those of the pickles in it."""
    pushed: list[object] = [None]
    memo: list[object] = []
    for code, argument, _ in pickletools.genops(io.BytesIO(data)):
        if code.name == "MEMOIZE":
            memo.append(pushed[-1])
        elif code.name == "STACK_GLOBAL":
            yield f"{pushed[-2]}:{pushed[-1]}"
        if code.name not in ("MEMOIZE", "FRAME"):
            pushed.append(memo[argument] if code.name.endswith("BINGET") else argument)
        if isinstance(argument, bytes) and argument.startswith(b"\x80"):
            with suppress(ValueError):  # other bytes may begin like a pickle
                yield from _names_in(argument)


def _pickled_in(folder: StateFolder) -> Iterator[str]:
    for state in folder.whole_states():
        for file in (folder.open(state, rank) for rank in range(state.rank_count)):
            (blob,) = (blob for blob in file.header.blobs if blob.digest == file.header.outline)
            folder.read_into(file, {blob.digest: memoryview(data := bytearray(blob.size_bytes))})
            yield from (name for name in _names_in(bytes(data)) if name.startswith("distroml."))


def _run(folder: Path, launcher: str, options: str, kind: str, **variables: str) -> str:
    shutil.copytree(ARCHIVES / "scripts", folder)
    command = [sys.executable, "-m", launcher, *options.split(), f"with_{kind}.py"]
    environ = (
        os.environ
        | variables
        | {"DISTROML_SNAPSHOT_EVERY": "1", "XDG_STATE_HOME": str(folder.parent)}
    )
    return subprocess.run(
        command, cwd=folder, env=environ, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S
    ).stdout


def _unless_cached(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if "__pycache__" in member.name else member


def store() -> Path:
    """Archive what the present commit writes, and return the archive."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, text=True)
    known, names = Known({}, {}, {}, {}), {*ALSO_PICKLED}
    with tempfile.TemporaryDirectory(prefix="kept-") as scratch:
        for kind, count in RANKS.items():
            folder, ranks = Path(scratch, kind), f"--nproc-per-node {count}"
            plain = _run(Path(scratch, f"plain-{kind}"), TORCHRUN, f"--standalone {ranks}", kind)
            known.updates[kind] = updates_in(plain)
            options = f"{ranks} --no-standby --max-restarts 0 --state-dir {STATE}"
            known.options[kind] = options + " --in-place" * (kind == "accelerate")
            _run(folder, OURS, known.options[kind], kind, FAIL=str(FAILING_UPDATE))
            states = StateFolder(str(folder / STATE))
            known.steps[kind] = states.whole_states()[0].name.step
            names |= {*_pickled_in(states)}
        known.pickled.update({name: [*fields_of(name)] for name in sorted(names)})
        Path(scratch, KNOWN).write_bytes(msgspec.json.encode(known))
        with tarfile.open(target := ARCHIVES / f"{commit.strip()}.tar.xz", "w:xz") as tar:
            for name in (*RANKS, KNOWN):
                tar.add(Path(scratch, name), name, filter=_unless_cached)
    return target


if __name__ == "__main__":
    print(store())
