"""Applies the stored marks in a script's process. It is imported before the script, and needs torch only at a loop."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Any, Final, Literal

from distroml.model.jobs.evidence.sentences import REFUSES
from distroml.model.layout.obstacles import NotMarked, Obstacle
from distroml.model.reports import MISCONFIGURED_EXIT
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.fronts.loops.marked import Marked
from distroml.runtime.script.inside.fronts.loops.options import Options
from distroml.runtime.script.inside.fronts.loops.stored import file, rewriting
from distroml.runtime.script.inside.fronts.loops.stored.file import StoredMark
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.drill.rounds import parse
from distroml.runtime.script.inside.injected.hooks.features import say

Function = Literal["epochs", "batches"]
AfterImport = Callable[[str, Callable[[Any], object]], None]

_OBJECTION: Final = "distroml marks/{}/changed"
"""The key in the run's store by which a host with other code keeps all ranks of a start unmarked."""


class Marks:
    """The stored marks of this process. If the code of one has changed, none applies from then on.

    Args:
        folder: the project's folder.
        after_import: calls a function once a module has been imported.
    """

    def __init__(self, text: str, folder: str, after_import: AfterImport) -> None:
        global current
        current, self._folder, self._after_import = self, folder, after_import
        self.stored = file.Stored()
        self.packages: set[str] = set()
        """The packages whose code has been marked."""
        self._is_off = self._has_begun = False
        try:
            self.stored = file.parse(text)
        except file.Unreadable as error:
            self._turn_off(NotMarked.UNREADABLE_FILE(problem=error))

    def code_of(self, module: str, path: str) -> CodeType | None:
        """Return the marked code of the module in a file, or None if it is to run as it is."""
        marks = [mark for mark in self.stored.marks if self._is_in(mark, module, path)]
        if not marks:
            return None
        try:
            with log.unseen(), open(path, "rb") as source:
                tree = rewriting.apply(parse(source.read()), marks)
            code = compile(tree, path, "exec", dont_inherit=True)
        except rewriting.Changed as error:
            self._note_change(error.mark)
            return None
        except (OSError, SyntaxError, ValueError):  # Python is about to say so itself
            return None
        if self._is_off:
            return None
        if not self.packages:
            self._after_import("torch", _watch_loaders)
        self.packages.add(module.partition(".")[0])
        log.rank().has_stored_marks = True
        return code

    def begin(self) -> bool:
        """Prepare for a marked statement, and return whether the marks apply."""
        if not self._is_off and not self._has_begun:
            self._has_begun = True
            if _may_have_other_code() and _store().check([_objection()]):
                self._turn_off(NotMarked.CHANGED_ELSEWHERE())
        return not self._is_off

    def _is_in(self, mark: StoredMark, module: str, path: str) -> bool:
        if mark.module:
            return mark.module == module
        # Comparing names first spares each import of a library the calls to the file system.
        is_named = os.path.basename(mark.file) == os.path.basename(path) or module == "__main__"
        own = os.path.join(self._folder, mark.file)
        return is_named and os.path.realpath(own) == os.path.realpath(path)

    def _note_change(self, mark: StoredMark) -> None:
        log.rank().tell_drill("changed", mark.source)
        if self._is_off:
            return
        code = "the top level" if mark.function == rewriting.MODULE else f"{mark.function}()"
        self._turn_off(NotMarked.CHANGED_CODE(code=code, source=mark.source))
        # A marked rank would wait for this one. It looks at its first loop, long after all ranks have met.
        log.rank().before_meeting(_object)

    def _turn_off(self, obstacle: Obstacle) -> None:
        self._is_off, log.rank().has_stored_marks = True, False
        # Unmarked, it would train from its beginning over the outputs of the run that it is to continue.
        has_state = {line.LAUNCHER, line.STATE_SOCKET, line.FROM_MEMORY} <= os.environ.keys()
        if (
            os.environ.get("LOCAL_RANK", "0") == "0"
            and "--multiprocessing-fork" not in sys.orig_argv
        ):
            say(
                _refusal(obstacle)
                if has_state
                else f"the script runs without the marks of {file.NAME}: {obstacle}"
            )
        if has_state:
            with log.unseen(), suppress(KeyError, OSError):
                Path(os.environ["TORCHELASTIC_ERROR_FILE"]).write_text(
                    json.dumps({"message": REFUSES})
                )
            os._exit(MISCONFIGURED_EXIT)  # an exception would run the script's handlers


current: Marks | None = None


def loop(function: Function, iterable: Iterable[Any]) -> Iterable[Any]:
    """Return what a marked ``for`` statement iterates in place of ``iterable``."""
    if not _is_to_mark(iterable):
        return iterable
    from distroml.runtime.script.inside.fronts.loops import sites

    sites.training_code.add(sys._getframe(1).f_code)
    return Marked(iterable, Options(function))


def iterator(function: Function, value: Any) -> Any:
    """Return what a marked assignment stores in place of ``value``."""
    return Marked(value, Options(function)) if _is_to_mark(value) else value


def endless() -> Iterator[int]:
    """Return what a marked ``while`` loop iterates."""
    return iter(int, 1)


def _refusal(obstacle: Obstacle) -> str:
    return (
        f"the saved state needs the marks of {file.NAME}, but {obstacle}. Then run this command again. "
        "To start afresh, name another --state-dir."
    )


def _is_to_mark(value: object) -> bool:
    is_iterable = any(hasattr(type(value), name) for name in ("__iter__", "__getitem__"))
    if not is_iterable or type(value) is Marked or "torch" not in sys.modules:
        return False
    if current is None or not current.begin():
        return False
    _count_as_script(frozenset((*current.packages, *current.stored.packages)))
    return True


@functools.cache
def _count_as_script(packages: frozenset[str]) -> None:
    from distroml.runtime.script.inside.fronts.loops import sites

    sites.count_as_script(*packages)


def _watch_loaders(_: object) -> None:
    """Track loaders from their first pass, which the script may begin long before its loop."""
    from distroml.runtime.script.inside.fronts.loops.data import passes
    from distroml.runtime.script.inside.state.loaders import tracking

    passes.watch_early()
    tracking.intercept_kept_iterators()


def _may_have_other_code() -> bool:
    """Return whether this is a real start with ranks on other hosts."""
    rank = log.rank()
    if rank.rehearsal or rank.is_dry or "DISTROML_STORE" not in os.environ:
        return False
    return os.environ.get("WORLD_SIZE") != os.environ.get("LOCAL_WORLD_SIZE")


def _object() -> None:
    if _may_have_other_code():
        with suppress(RuntimeError):  # the script's own rendezvous will fail too
            _store().add(_objection(), 1)


def _objection() -> str:
    return _OBJECTION.format(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def _store() -> Any:
    from torch.distributed import TCPStore

    host, _, port = os.environ["DISTROML_STORE"].rpartition(":")
    return TCPStore(host.strip("[]"), int(port), wait_for_workers=False)
