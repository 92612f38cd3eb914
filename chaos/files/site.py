"""The folders of one play: a working directory, a volume outside of it, and a tight disk."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from chaos import storage
from chaos.files import catalog, composer
from chaos.files.launching import FASTER_STARTS
from chaos.files.plans import STEPS, Link, Place, Plan
from chaos.files.records import FOLDER, LINK, Entry, Files
from chaos.processes import own_mark
from chaos.run import Invalid

SCRIPT = "train.py"
MAX_TEXT_BYTES = 2**16
ROOMY_MIB = 512
_MODULES = Path(__file__).with_name("scripts")


@contextlib.contextmanager
def made(plan: Plan, site: Path, kept: Path) -> Iterator[None]:
    """Lay out a site as the script expects to find it, and afterwards copy it to ``kept``.

    Raises:
        Invalid: a disk cannot be mounted.
    """
    with contextlib.ExitStack() as stack:
        # DistroML may keep files in any folder above theirs, up to the top of their file system.
        stack.enter_context(_disk(site, ROOMY_MIB * plan.has_mounts))
        stack.enter_context(_disk(site / Place.VOLUME, ROOMY_MIB * plan.is_volume_apart))
        stack.enter_context(_disk(site / Place.TIGHT, plan.tight_mib))
        for place in (Place.OUT, Place.LINKED):
            (site / place).mkdir(parents=True)
        (site / Place.WORK / "linked").symlink_to(f"../{Place.LINKED}")
        _copy_modules(site / Place.WORK)
        (site / Place.WORK / SCRIPT).write_text(composer.script(plan))
        _lay_out_inputs(plan, site)
        yield
        shutil.copytree(site, kept, symlinks=True)


@contextlib.contextmanager
def _disk(path: Path, size_mib: int) -> Iterator[None]:
    """Provide a folder, which is a file system of its own unless the size is 0."""
    disk = storage.Disk(f"chaos-{own_mark()}-{path.name}", path, size_mib)
    if size_mib:
        disk.make()
    else:
        path.mkdir()
    try:
        if size_mib and not disk.own:
            raise Invalid(f"no file system can be mounted at {path}")
        yield
    finally:
        if disk.own:
            storage.detach(path)
        shutil.rmtree(path)


def install_package(plan: Plan, packages: Path) -> None:
    (packages / composer.PACKAGE).mkdir(parents=True)
    (packages / "sitecustomize.py").write_text(FASTER_STARTS)
    _copy_modules(packages / composer.PACKAGE)
    (packages / composer.PACKAGE / "__init__.py").write_text(composer.package(plan))


def look(site: Path) -> Files:
    """Read everything in a site, apart from Python's bytecode."""
    return {path: entry for top in site.iterdir() for path, entry in read(top, top.name)}


def read(path: Path, name: str) -> Iterator[tuple[str, Entry]]:
    """Yield the entries at and below ``path``, which is called ``name``. What vanishes meanwhile is left out."""
    with contextlib.suppress(FileNotFoundError):
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            yield name, Entry(LINK + os.readlink(path))
        elif stat.S_ISDIR(status.st_mode):
            yield name, Entry(FOLDER)
            for inner in sorted(set(os.listdir(path)) - {"__pycache__"}):
                yield from read(path / inner, f"{name}/{inner}")
        else:
            data = path.read_bytes() if stat.S_ISREG(status.st_mode) else b""
            is_text = len(data) <= MAX_TEXT_BYTES and data.isascii() and path.suffix != ".py"
            yield name, Entry(
                content=blake3(data).hexdigest(8),
                size=len(data),
                mode=stat.S_IMODE(status.st_mode),
                inode=f"{status.st_dev}:{status.st_ino}",
                modified_ns=status.st_mtime_ns,
                text=data.decode() if is_text and b"\0" not in data else "",
            )  # fmt: skip


def _copy_modules(target: Path) -> None:
    for module in _MODULES.glob("[!_]*.py"):
        shutil.copyfile(module, target / module.name)


def _lay_out_inputs(plan: Plan, site: Path) -> None:
    for output in plan.outputs:
        path, other = site / output.path(), site / output.other_name
        if output.writer in catalog.SCORES:
            path.write_text(json.dumps({f"earlier run {number}": number for number in range(5)}))
        elif output.writer == catalog.QUEUE:
            for folder in ("waiting", "taken"):
                (path / folder).mkdir(parents=True)
            for number in range(STEPS + 4):
                (path / f"waiting/shard-{number:02}").write_text(f"shard {number}\n" * 20)
        elif output.link:
            other.touch()
            if output.link is Link.HARD:
                path.hardlink_to(other)
            else:
                path.symlink_to(os.path.relpath(other, path.parent))
