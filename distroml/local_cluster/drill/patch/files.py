"""Reads the user's files for a patch, and writes a patch into them."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from distroml.client.code.package import Package
from distroml.common.decoders import decode_json
from distroml.common.files import replace_durably
from distroml.errors import InvalidSpec
from distroml.local_cluster.drill.patch.proposal import Change, files_of
from distroml.local_cluster.drill.patch.sources import NoPatch
from distroml.local_cluster.drill.patch.stacks import Stack


def observed(file: Path, package: Package) -> tuple[list[Stack], dict[str, bytes]]:
    """Return the stacks in ``file``, and the contents of the files that ran.

    Raises:
        NoPatch: one of those files has changed or is gone.
    """
    entries = {entry.path: entry for entry in package.tree.entries if entry.blob}
    lines = file.read_bytes().split(b"\n")[:-1]
    stacks = [decode_json(line, type=Stack) for line in lines]
    contents = {}
    for path in files_of(stacks):
        with contextlib.suppress(InvalidSpec, OSError):
            if path in entries:
                contents[path] = b"".join(package.contents(entries[path]))
            elif os.path.isabs(path):
                contents[path] = Path(path).read_bytes()
    for frame in (frame for stack in stacks for frame in stack.frames):
        if frame.loops and frame.file not in contents:
            raise NoPatch(
                f"{frame.file} has changed since the drill began, or the program wrote it."
            )
    return stacks, contents


def apply(root: Path, changes: Mapping[str, Change]) -> str:
    """Write ``changes`` into the files below ``root``, each atomically. Return why not, or an empty string.

    No file is replaced before all drafts are written and all files are found unchanged.
    """
    targets = {path: (root / path).resolve() for path in changes}
    drafts: dict[str, Path] = {}
    done: list[str] = []
    try:
        for path, target in targets.items():
            descriptor, name = tempfile.mkstemp(prefix=".distroml-", dir=target.parent)
            drafts[path] = Path(name)
            with open(descriptor, "wb") as draft:
                draft.write(changes[path].new)
            status = target.stat()
            with contextlib.suppress(PermissionError):
                os.chown(name, status.st_uid, status.st_gid)
            shutil.copymode(target, name)
        for path, target in targets.items():
            if target.read_bytes() != changes[path].old:
                return f"{path} has changed since the drill began."
        for path, target in targets.items():
            replace_durably(drafts[path], target)
            done.append(path)
    except OSError as error:
        return f"{path} cannot be written: {error.strerror}." + "".join(
            f" {other} has its part of the patch." for other in done
        )
    finally:
        for left in drafts.values():
            left.unlink(missing_ok=True)
    return ""
