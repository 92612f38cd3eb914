"""Notes which of Triton's kernels a script uses, and adds those that its rank has used elsewhere.

This is for kernels that the script or a library such as Liger defines. Inductor's own travel within its graphs. Triton
keeps each kernel in a folder that is named after its key, and its place changes when Inductor first compiles.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys

from .. import callers
from ..hooks.table import COMPILE_CACHE
from .carried import Carried
from .copies import GROUP, KERNELS, MAX_ENTRIES
from .fingerprint import fingerprint

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..hooks.wrappers import Call

_OF_INDUCTOR = "triton_"


def watch(directory: str, is_fenced: Callable[[], bool], cache: Any) -> None:
    """Install the hooks, in a process that has just imported ``triton.runtime.cache``."""
    # Each kernel has about eight files, which must leave room in the list for torch's.
    carried = Carried(directory, lambda: fingerprint(sys.modules["torch"]), MAX_ENTRIES // 2)

    def observer(act: Callable[[Carried, str, Call], None]) -> Callable[[Call], None]:
        def observe(call: Call) -> None:
            is_off = is_fenced() or os.environ.get("TORCHINDUCTOR_FORCE_DISABLE_CACHES") == "1"
            if not (is_off or callers.is_own_work()):
                # A full disk or a missing list costs only a compilation.
                with contextlib.suppress(OSError, KeyError, ValueError), callers.Unseen():
                    act(carried, call.arguments[0].cache_dir, call)

        return observe

    manager, fill = getattr(cache, "FileCacheManager", None), observer(_fill)
    COMPILE_CACHE.observe(manager, "get_file", fill, observer(_note_file))
    COMPILE_CACHE.observe(manager, "get_group", fill, observer(_note_group))
    COMPILE_CACHE.observe(manager, "put", after=observer(_note_file))


def _name_of(path: str) -> str:
    return "/".join([KERNELS, *path.split(os.sep)[-2:]])


def _note_file(carried: Carried, _: str, call: Call) -> None:
    path = call.result
    if path and not os.path.basename(path).startswith((_OF_INDUCTOR, GROUP + _OF_INDUCTOR)):
        carried.note(_name_of(path), path)


def _note_group(carried: Carried, folder: str, call: Call) -> None:
    name = call.argument(1, "filename")
    if call.result and not name.startswith(_OF_INDUCTOR):
        for path in (*call.result.values(), os.path.join(folder, GROUP + name)):
            carried.note(_name_of(path), path)


def _fill(carried: Carried, folder: str, _: Call) -> None:
    """Add the files that a kernel's folder lacks. The group comes last, since it tells Triton that the kernel is whole."""
    prefix = _name_of(os.path.join(folder, ""))
    names = [name for name in carried.listed() if name.startswith(prefix)]
    for name in sorted(names, key=lambda name: name.startswith(prefix + GROUP)):
        target = os.path.join(folder, name[len(prefix) :])
        if os.path.exists(target):
            continue
        if name.startswith(prefix + GROUP):
            carried.take(name, target, lambda draft: _move_group(draft, folder))
        else:
            carried.take(name, target)


def _move_group(path: str, folder: str) -> None:
    """Make a group name the files in ``folder``, instead of those on the host that has built them.

    Raises:
        FileNotFoundError: one of them is missing.
    """
    with open(path) as file:
        group = json.load(file)
    group["child_paths"] = {
        name: os.path.join(folder, os.path.basename(child))
        for name, child in group["child_paths"].items()
    }
    for child in group["child_paths"].values():
        os.stat(child)
    with open(path, "w") as file:
        json.dump(group, file)
