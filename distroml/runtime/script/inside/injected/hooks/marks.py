"""Has the code with stored marks compiled by DistroML, whether it is imported or is the script itself."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import SourceFileLoader

from .. import line
from .features import STEERS, say
from .table import MARKS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import CodeType
    from typing import Any

    from .imports import Imports

    CodeOf = Callable[[str, str], CodeType | None]


def install(folder: str, imports: Imports) -> None:
    """Mark the loops that the run's marks name, whose files are relative to ``folder``."""
    try:
        fronts = importlib.import_module(os.environ[line.FRONTS])
        code_of: CodeOf = fronts.stored_marks(os.environ[line.MARKS], folder, imports.after)
    except Exception as error:  # this Python may lack DistroML, or have another release
        say(f"{sys.executable} cannot apply the stored marks ({error}); install DistroML for it")
        return

    def get_code(plain: Callable[..., Any], loader: Any, fullname: str | None) -> Any:
        code = plain(loader, fullname)  # other hooks note what has been read
        is_plain = type(loader) is SourceFileLoader  # a subclass may rewrite the code too
        return (is_plain and MARKS.safely(code_of, fullname or loader.name, loader.path)) or code

    MARKS.steer(SourceFileLoader, "get_code", get_code)
    if os.path.isfile(script := sys.argv[0]) and not script.startswith("-"):
        path = os.path.join(os.getcwd(), script)  # as Python makes it absolute
        if code := MARKS.safely(code_of, "__main__", path):
            _run_instead(path, code)


def _run_instead(path: str, code: CodeType) -> None:
    """Have Python run ``code`` in place of its script.

    It has no hook for that, but asks ``sys.path_hooks`` whether the script is an archive, and then leaves it to ``runpy``.
    """
    import runpy

    def claim(entry: str) -> Any:
        if os.path.abspath(entry) != os.path.abspath(path):
            raise ImportError
        return claim

    def _run_module_as_main(*_: object) -> None:
        remove()
        sys.path_hooks.remove(claim)
        sys.path_importer_cache.pop(sys.path.pop(0), None)
        if not getattr(sys.flags, "safe_path", False):
            sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
        names = vars(sys.modules["__main__"])
        names.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
        try:
            exec(code, names)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise  # without this frame, the traceback is the one that Python alone would print

    remove = MARKS.replace(runpy, "_run_module_as_main", _run_module_as_main)
    sys.path_hooks.insert(0, claim)
    MARKS.note("sys.path_hooks", STEERS)
