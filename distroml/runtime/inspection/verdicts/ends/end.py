"""The end of a rank as an incident records it, prepared for the modules that word its verdict."""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from typing import Final, NamedTuple

from distroml.common.text.quantities import numbered
from distroml.model import Cause
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.model.jobs.evidence.sentences import AGAIN
from distroml.model.reports import fatal_signal, killed_loader_worker
from distroml.runtime.inspection.verdicts.ends.tracebacks import (
    Error,
    Frame,
    brief,
    errors_in,
    quoted,
)
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

MAX_QUOTED_CHARACTERS: Final = 380
_EXCEPTION: Final = re.compile(r"(\w+\.)*[A-Z_]\w*(: |\Z)")


class End(NamedTuple):
    """The first failure of an incident."""

    cause: Cause
    setting: Setting
    rank: int
    clues: Clues
    ending: EndEvidence
    errors: list[Error]
    """The chain of exceptions, the first one first. It is empty if there was none."""
    exit_frames: list[Frame]
    """The frames of the call of ``sys.exit``, if it is known."""

    @property
    def text(self) -> str:
        """All error messages, without frames."""
        messages = (error.text for error in self.errors)
        return "\n".join((self.cause.error or "", *messages, *self.ending.last_words))

    @property
    def fatal_signal(self) -> signal.Signals | None:
        """The signal that ended the rank, or one of its loader workers."""
        of_worker = killed_loader_worker(self.text)
        return of_worker[1] if of_worker else fatal_signal(self.cause.exit_code or 0)

    @property
    def who(self) -> str:
        return self.setting.who([self.rank])

    @property
    def victim(self) -> str:
        """The process that got ``fatal_signal``, in words."""
        if killed_loader_worker(self.text):
            return f"a DataLoader worker of {self.who}"
        if self.ending.kill and self.ending.kill.is_of_worker and self.setting.spec.script:
            return f"the DistroML process that supervises {self.who}"
        return self.who

    @property
    def ranks(self) -> list[int]:
        """The ranks that failed in the same way."""
        return sorted({self.rank, *self.clues.alike})

    @property
    def is_everywhere(self) -> bool:
        """Whether there are several ranks, and all of them failed in the same way."""
        return len(self.ranks) > 1 and self.setting.nodes.keys() <= {*self.ranks}

    @property
    def all_who(self) -> str:
        """The ranks that failed in the same way, in words."""
        who = self.setting.who(self.ranks)
        return f"every rank ({who})" if self.is_everywhere else who

    @property
    def frames(self) -> list[Frame]:
        """The frames of the first exception that has any of the user's, or else of the first."""
        own = (error for error in self.errors if any(frame.is_own for frame in error.frames))
        return next(own, self.errors[0]).frames if self.errors else []

    def quotation(self) -> list[str]:
        """Return lines of evidence with the first exception and its frames."""
        if not self.errors:
            return [f"  {line}" for line in self.ending.last_words]
        first = self.errors[0]
        return [
            f"The error: {brief(first.text, MAX_QUOTED_CHARACTERS // 2)}",
            *quoted(self.frames),
        ]

    def verdict(
        self,
        kind: VerdictKind,
        summary: str,
        evidence: Sequence[str] = (),
        advice: str = "",
        *,
        is_shared: bool = False,
    ) -> Verdict:
        """Return a verdict against the first rank, or with ``is_shared`` against all that failed in the same way."""
        ranks, lines = self.ranks if is_shared else [self.rank], list(evidence)
        if is_shared and self.is_everywhere:
            lines.append("All ranks failed in the same way, so no single rank is to blame.")
            return self.setting.verdict(kind, (), summary, lines, advice)
        if alike := set(self.ranks) - set(ranks):
            lines.append(f"The same happened to {self.setting.who(alike)}.")
        if later := set(self.clues.others) - set(self.ranks):
            who = numbered("rank", later).capitalize()
            lines.append(f"{who} failed later in another way, which may follow from this.")
        return self.setting.verdict(kind, ranks, summary, lines, advice)


def end_of(cause: Cause, rank: int, setting: Setting) -> End:
    """Prepare the cause of an incident. Those of adapters and of older releases have no ``EndEvidence``."""
    clues = cause.clues or Clues()
    ending, error = clues.ending or EndEvidence(), (cause.error or "").removeprefix(AGAIN)
    errors = errors_in(ending.raised.traceback) if ending.raised else []
    is_exit = bool(errors) and errors[-1].headline.startswith("SystemExit")
    exit_frames = errors.pop().frames if is_exit else []
    if not errors and cause.traceback:
        errors = [found for found in errors_in(cause.traceback) if found.frames]
        if errors and not errors[-1].lines:
            errors[-1].lines.append(error)
    if not errors and _EXCEPTION.match(error):  # a finished job drops most tracebacks
        errors = [Error(error.splitlines(), [])]
    errors.sort(key=lambda found: not found.is_original)
    return End(cause, setting, rank, clues, ending, errors, exit_frames)
