"""The second program, which writes into the script's folders as another run or a person would.

It runs in the harness's process, so nothing of DistroML is loaded into it.
"""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator
from pathlib import Path

from chaos.files import catalog
from chaos.files.plans import Output, Place, Plan
from chaos.files.records import Hindered, Wrote
from chaos.files.scripts import updates

LOCK_TIMEOUT_S, POLL_S = 20.0, 0.01


class Neighbor:
    def __init__(self, plan: Plan, site: Path) -> None:
        self._plan, self._site = plan, site
        self._visits = 0

    def visit(self) -> Iterator[Wrote | Hindered]:
        """Write once to each of its places."""
        self._visits += 1
        text = f"the other program's entry {self._visits};"
        place = (Place.OUT, Place.WORK, Place.LINKED)[self._visits % 3]
        yield self._add(self._site / place / f"other-run-{self._visits}.pt", text)
        for output in self._plan.outputs:
            try:
                yield from self._share(output, text) if output.is_shared else ()
            except (OSError, ValueError) as error:
                yield Hindered(why=f"{output.path()}: {error}")

    def _share(self, output: Output, text: str) -> Iterator[Wrote]:
        path = self._site / output.path()
        if output.writer in catalog.SCORES:
            _await_lock(path if output.writer == catalog.SCORES[0] else Path(f"{path}.lock"))
            getattr(updates, output.writer)(str(path), self._visits, text)
            yield Wrote(path=output.path(), text=text, is_lasting=True)
        elif catalog.WRITERS[output.writer].appends:
            yield self._add(path, text, copies=1)
        elif output.writer == catalog.REQUESTS:
            yield self._add(path, text, is_lasting=False)
        elif output.writer == catalog.REPORTS:
            for folder in _newest([path / str(step) for step in output.steps]):
                yield self._add(folder / "review.txt", text)
        else:
            for file in _newest([self._site / output.path(step) for step in output.steps]):
                yield self._add(file, text, is_lasting=False)

    def _add(self, path: Path, text: str, *, is_lasting: bool = True, copies: int = 4) -> Wrote:
        with path.open("a") as file:
            file.write(f"{text}\n" * copies)
        return Wrote(path=str(path.relative_to(self._site)), text=text, is_lasting=is_lasting)


def _newest(paths: list[Path]) -> list[Path]:
    return [path for path in paths if path.exists()][-1:]


def _await_lock(path: Path) -> None:
    """Wait until a lock is free, so that a process which never releases it cannot block the harness.

    Raises:
        TimeoutError: it stays taken.
    """
    ends_s = time.monotonic() + LOCK_TIMEOUT_S
    with path.open("a") as file:
        while time.monotonic() < ends_s:
            try:
                return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(POLL_S)
    raise TimeoutError("its lock is never released")
