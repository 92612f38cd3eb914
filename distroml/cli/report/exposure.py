"""Tells what a failure would cost a job, its plan, and the one change that improves it. Pure."""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from distroml.cli.report.verdicts import INDENT, wrapped
from distroml.common.text.losses import COSTS, MAX_KINDS, cost_text, kind_of, plan_text

if TYPE_CHECKING:
    from distroml.client.types import JobView, Protection

SETTLED_S: Final = 4.0
"""How long an assessment must hold before it is told. A script's first steps and saves change it quickly."""
MAX_TIMES: Final = 3
"""How often the same assessment is told, if others come in between."""


class Exposure:
    """A source of messages about a job's protection: one at first, and another whenever more than its figures change."""

    def __init__(self, columns: int) -> None:
        self._columns = columns
        self._kind, self._since_s, self._told = "", 0.0, ""
        self._step, self._restore = 0, ""
        self._times: Counter[str] = Counter()
        self._heard: deque[str] = deque(maxlen=MAX_KINDS)

    def overhear(self, text: str) -> None:
        """Note a message that the terminal has shown, so that its reason and advice are not repeated."""
        self._heard.append(text)

    def about(self, job: JobView | None, now_s: float) -> list[list[str]]:
        """Return the message that is due, if any. ``job`` is None while it starts or recovers."""
        protection, before = job.get("protection") if job else None, self._step
        self._step = job["step"] if job else 0
        is_known = protection is not None and not protection.get("is_provisional")
        kind = kind_of(f"{protection['loses']} {protection['reason']}") if protection else ""
        if not is_known or kind != self._kind:
            self._kind, self._since_s = kind if is_known else "", now_s
        if not (job and protection and self._kind) or now_s - self._since_s < SETTLED_S:
            return []
        is_spent = self._times[kind] >= MAX_TIMES or self._times.total() >= MAX_TIMES * MAX_KINDS
        # Ranks that make no step may have failed already.
        if kind == self._told or is_spent or 0 < self._step == before:
            return []
        self._told = kind
        self._times[kind] += 1
        return [self._lines(protection, is_in_place=bool(job["spec"].get("in_place")))]

    def _lines(self, protection: Protection, *, is_in_place: bool) -> list[str]:
        plan = protection.get("plan")
        restore = plan["restore"] if plan else None
        cost = cost_text(
            protection["loses"],
            protection["save_step"],
            protection["reason"],
            restore,
            may_change_result=protection.get("may_change_result", False),
        )
        if is_in_place and protection["loses"] != "no_step" and restore != "rollback":
            cost += " despite --in-place"
        reasons = protection.get("reasons") or [protection["reason"]]
        reason = "; ".join(filter(self._is_news, reasons))
        lines = wrapped(f"{COSTS} {cost}{reason and ': '}{reason}", self._columns)
        if plan and plan["restore"] != self._restore:
            self._restore = plan["restore"]
            text = plan_text(plan["restore"], plan["reason"], protection["reason"])
            lines += wrapped(f"{INDENT}Plan: {text}.", self._columns)
        if self._is_news(advice := (protection.get("changes") or [protection["advice"]])[0]):
            self._heard.append(advice)
            lines += wrapped(f"{INDENT}{advice[:1].upper()}{advice[1:]}.", self._columns)
        return lines

    def _is_news(self, clause: str) -> bool:
        return bool(clause) and not any(clause in text for text in self._heard)
