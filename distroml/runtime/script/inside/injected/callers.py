"""Distinguishes the user's own code from libraries, in paths and on the stack."""

from __future__ import annotations

import _thread
import os
import sys
from importlib.machinery import SourceFileLoader

TYPE_CHECKING = False  # importing typing would cost every script 10 ms
if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType, ModuleType

_HERE = os.path.dirname(__file__) + os.sep
_STANDARD = os.path.dirname(os.__file__) + os.sep
_DISTROML = os.path.normpath(os.path.join(_HERE, "..", "..", "..", "..")) + os.sep
_RUNTIME = os.path.join(_DISTROML, "runtime", "")
_HELPERS = ("torch", "accelerate", "transformers", "lightning", "pytorch_lightning", "tqdm")
MAX_FILE_CHARACTERS = 60


def load_alone(*parts: str) -> ModuleType:
    """Load a module by its path below ``runtime``, since this interpreter may be unable to import DistroML."""
    path = os.path.join(_DISTROML, "runtime", *parts)
    module = type(sys)(f"{__package__}.{os.path.splitext(parts[-1])[0]}")
    SourceFileLoader(module.__name__, path).exec_module(module)
    return module


_rule = load_alone("control", "worker_side", "libraries.py")
is_standard = _rule.is_standard
_classifying: list[int] = []
"""The threads that are in ``is_library``."""
unseen: set[int] = set()
"""The threads that are in an ``Unseen`` block."""
os.register_at_fork(  # a child's new threads may get the ids of its parent's
    after_in_child=lambda: unseen.intersection_update([_thread.get_ident()])
)
is_sandboxed = False
"""Whether the process is in the sandbox, where the script changes no real file."""


class Unseen:
    """A block in which this thread works on DistroML's own files, which no hook is to take for the script's doing."""

    def __enter__(self) -> None:
        self._is_nested = is_own_work()
        unseen.add(_thread.get_ident())

    def __exit__(self, *_: object) -> None:
        if not self._is_nested:
            unseen.discard(_thread.get_ident())


def is_own_work() -> bool:
    """Return whether this thread is in an ``Unseen`` block."""
    return _thread.get_ident() in unseen


def is_library(path: str) -> bool:
    """Return whether a module's file is part of Python, of DistroML or of a library."""
    _classifying.append(_thread.get_ident())
    try:
        return path.startswith(_DISTROML) or bool(_rule.is_library(path))
    finally:
        _classifying.remove(_thread.get_ident())


def is_own_file(path: str) -> bool:
    """Return whether a file is one of DistroML's."""
    return path.startswith(_DISTROML)


def is_classifying() -> bool:
    """Return whether this thread is inside ``is_library``, whose file reads are not the script's."""
    return _thread.get_ident() in _classifying


def is_in_environment(path: str) -> bool:
    """Return whether a path is in the Python environment or DistroML, where scripts do not save.

    The source folder of a library does not count.
    """
    return path.startswith(_DISTROML) or bool(_rule.is_in_environment(path))


def settled_folders() -> tuple[str, ...]:
    """Return the folders of Python, of its packages, of DistroML and of the system's libraries."""
    entries = (os.path.join(entry, "") for entry in sys.path if isinstance(entry, str))
    return _STANDARD, _DISTROML, "/usr/lib/", "/lib/", *filter(is_in_environment, entries)


def outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame, and then each of its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def frames() -> Iterator[FrameType]:
    return outwards(sys._getframe(1))


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def files() -> Iterator[str]:
    """Yield the source file of each stack frame, innermost first, skipping those of this package."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_HERE):
            yield frame.f_code.co_filename
        frame = frame.f_back


def nearest_module() -> str:
    """Return the name of the module from which the current call into this package has come."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_filename.startswith(_HERE):
        frame = frame.f_back
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def library_with_loops() -> str:
    """Return the installed package that has more of the running loops than the user's code, or an empty string."""
    import dis

    kinds = {*dis.hasjrel, *dis.hasjabs}
    counts: dict[str, int] = {}
    for frame in frames():
        path, package = frame.f_code.co_filename, module_of(frame).partition(".")[0]
        if package == "torch" or is_standard(path) or is_own_file(path):
            continue
        jumps = (jump for jump in dis.get_instructions(frame.f_code) if jump.opcode in kinds)
        loops = {jump.argval for jump in jumps if jump.argval <= frame.f_lasti < jump.offset}
        owner = package if is_library(path) and package != "__main__" else ""
        counts[owner] = counts.get(owner, 0) + len(loops)
    most = max(counts, key=counts.__getitem__, default="")
    return most if counts.get(most, 0) > counts.get("", 0) else ""


def line_of_training() -> str:
    """Return the file and line of the nearest caller that is no part of torch or of its usual helpers, as in ``train.py:12``."""
    for frame in frames():
        path, package = frame.f_code.co_filename, module_of(frame).partition(".")[0]
        if not (package in _HELPERS or is_standard(path) or is_own_file(path)):
            return f"{os.path.basename(path)[-MAX_FILE_CHARACTERS:]}:{frame.f_lineno}"
    return ""


def is_importing() -> bool:
    """Return whether the current call comes from importing a library, rather than from the user's code."""
    for path in files():
        if path.startswith("<frozen importlib"):
            return True
        if not is_library(path):
            return False
    return False


def is_within(*modules: str) -> bool:
    """Return whether the call comes from one of these standard modules, directly or through other ones."""
    wanted = tuple(_STANDARD + name for name in modules)
    for path in files():
        if path.startswith(wanted):
            return True
        if not is_standard(path):
            return False
    return False


def is_user() -> bool:
    """Return whether the nearest caller outside the standard library is the user's own code."""
    return not is_library(next((path for path in files() if not is_standard(path)), _STANDARD))


def is_runtime() -> bool:
    """Return whether the call is DistroML's own: its runtime is the nearest caller outside the standard library, or runs the thread."""
    nearest = next((path for path in files() if not is_standard(path)), "")
    is_main = _thread.get_ident() == _main_thread()
    return nearest.startswith(_RUNTIME) or (not is_main and is_runtime_thread(sys._getframe()))


def is_runtime_thread(innermost: FrameType | None) -> bool:
    """Return whether a stack begins in DistroML's runtime, and has none of the user's code."""
    paths = [frame.f_code.co_filename for frame in outwards(innermost)]
    paths = [path for path in paths if not is_standard(path) and not path.startswith(_HERE)]
    return bool(paths) and paths[-1].startswith(_RUNTIME) and all(map(is_library, paths))


def _main_thread() -> int | None:
    threading = sys.modules.get("threading")
    return _thread.get_ident() if threading is None else threading.main_thread().ident
