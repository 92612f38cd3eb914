"""Notes which files of torch's cache a script uses, and adds those that its rank has used elsewhere.

The cache folder is shared with the user's other programs, so only its use shows what belongs to this job.
``torch.compiler.save_cache_artifacts`` would not do: it leaves out all that the C++ compiler has built, and a call of
ours would take entries away from the script's own.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from importlib.machinery import ExtensionFileLoader

from .. import callers
from ..hooks.table import COMPILE_CACHE
from ..workdir import events
from .carried import Carried
from .copies import HEADERS, KERNELS, MAX_ENTRIES, TRACES
from .fingerprint import fingerprint

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..hooks.wrappers import Call
    from ..workdir.events import Event

ROOT = "TORCHINDUCTOR_CACHE_DIR"
"""The variable with the cache folder. Torch sets it, unless the user has."""
USES, WRITES, LOADS, LOOKS = "uses", "writes", "loads", "looks"
"""What torch does in its cache: it opens a file, finishes one, imports a kernel, or makes sure of a folder."""
_USES = {events.READ: USES, events.WRITE: USES, events.RENAME: WRITES, events.MKDIR: LOOKS}
_PROBE = re.compile(r'LoadLibrary\("(.+?)"\)')
"""The code with which a child process tries out a library that was built for one of the CPU's instruction sets."""
_HEADER_LOCK = re.compile(r"/locks/(\w+)\.lock")


def watch(directory: str, is_fenced: Callable[[], bool], codecache: Any) -> None:
    """Install the hooks, in a process that has just imported torch's compiler."""
    if not hasattr(codecache, "default_cache_dir"):
        return  # an old torch, or one that has changed its cache
    cache = Cache(
        directory,
        os.path.join(codecache.default_cache_dir(), HEADERS),
        lambda: fingerprint(sys.modules["torch"]),
        lambda: is_fenced() or codecache.config.force_disable_caches,
    )

    def on_event(event: Event) -> object:
        if event.kind == events.COMMAND:
            cache.on_use(USES, probed_by(event.given))
            return None
        is_in_cache = cache.on_use(_USES[event.kind], event.given)
        return None if is_in_cache else events.SKIP_ALIKE

    def loads_module(call: Call) -> None:
        cache.on_use(LOADS, call.argument(1, "spec").origin)

    def loads_library(call: Call) -> None:
        cache.on_use(USES, call.argument(1, "name"))

    kinds = *_USES, events.COMMAND
    events.subscribe(COMPILE_CACHE, kinds, on_event, in_sandbox=True)
    COMPILE_CACHE.observe(ExtensionFileLoader, "create_module", loads_module)
    library = getattr(sys.modules.get("ctypes"), "CDLL", None)
    COMPILE_CACHE.observe(library, "__init__", loads_library)


def probed_by(command: object) -> str | None:
    """Return the library that a child process with this command line tries out, if it does."""
    code = command[-1] if isinstance(command, list) and command else None
    return next(iter(_PROBE.findall(code)), None) if isinstance(code, str) else None


class Cache:
    """Torch's cache folder, as one process uses it.

    Args:
        directory: the program directory.
        headers: the folder of precompiled headers, which torch keeps apart if the user has chosen a cache folder.
        is_off: returns whether the cache has to be left alone at present.
    """

    def __init__(
        self,
        directory: str,
        headers: str,
        find_fingerprint: Callable[[], str],
        is_off: Callable[[], bool],
    ) -> None:
        self._carried = Carried(directory, find_fingerprint, MAX_ENTRIES)
        self._headers, self._is_off = headers, is_off
        self._unfinished: list[str] = []
        """The precompiled headers that a compiler may still be writing."""
        self._filled: tuple[str, object] = "", None
        """The cache folder, and the list from which it was last filled."""

    def on_use(self, use: str, path: object) -> bool:
        """Note that the script does one of ``USES``, ``WRITES``, ``LOADS`` and ``LOOKS`` to a path. Return whether that is in the cache."""
        root = os.environ.get(ROOT)
        if not isinstance(path, str) or root is None or callers.is_own_work():
            return False
        if (is_inside := path.startswith((root, self._headers))) and not self._is_off():
            # A full disk or a missing list costs only a compilation.
            with contextlib.suppress(OSError, KeyError), callers.Unseen():
                self._on_use(use, path, root.rstrip(os.sep))
        return is_inside

    def _on_use(self, use: str, path: str, root: str) -> None:
        if use == LOOKS:
            if path.rstrip(os.sep) == root:  # torch makes sure of its folder before each lookup
                self._fill(root)
        elif path.startswith(self._headers):
            if lock := _HEADER_LOCK.fullmatch(path[len(self._headers) :]):
                self._unfinished.append(f"{HEADERS}/{lock[1]}.h.gch")
        elif path.startswith(root + os.sep):
            name = path[len(root) + 1 :]
            if use == WRITES or os.path.exists(path):
                self._note(name, root)
            # A header is complete before any kernel is built with it.
            while use == LOADS and self._unfinished:
                self._note(self._unfinished.pop(), root)

    def _note(self, name: str, root: str) -> None:
        if not name.startswith(KERNELS):
            self._carried.note(name, self._path_of(name, root))

    def _fill(self, root: str) -> None:
        """Add the files of this rank's list that the cache lacks, if the list has changed."""
        listed = self._carried.listed()
        if self._filled[0] == root and self._filled[1] is listed:
            return
        self._filled = root, listed
        for name in listed:
            target = self._path_of(name, root)
            # A spare's rehearsal of another rank may have left its trace there.
            replaces = name.startswith(TRACES) and name not in self._carried.noted
            if not name.startswith(KERNELS) and (replaces or not os.path.exists(target)):
                with contextlib.suppress(OSError):
                    self._carried.take(name, target)

    def _path_of(self, name: str, root: str) -> str:
        if name.startswith(HEADERS):
            return self._headers + name[len(HEADERS) :]
        return os.path.join(root, name)
