"""Tells what a failure would cost a job, its plan, the one change that improves it, and what losing a host would mean. Pure."""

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


class _Topic:
    """The record of which assessments of one question were told, and since when the present one holds."""

    def __init__(self) -> None:
        self._kind, self._since_s, self._told = "", 0.0, ""
        self._times: Counter[str] = Counter()

    def follow(self, text: str, now_s: float) -> bool:
        """Note the present assessment, or "" if there is none, and return whether it is due."""
        if (kind := kind_of(text)) != self._kind:
            self._kind, self._since_s = kind, now_s
        is_spent = self._times[kind] >= MAX_TIMES or self._times.total() >= MAX_TIMES * MAX_KINDS
        return kind not in ("", self._told) and not (self.is_settling(now_s) or is_spent)

    def is_settling(self, now_s: float) -> bool:
        return now_s - self._since_s < SETTLED_S

    def note_told(self) -> None:
        self._told = self._kind
        self._times[self._kind] += 1


class Exposure:
    """A source of messages about a job's protection: one at first, and another whenever more than its figures change."""

    def __init__(self, columns: int) -> None:
        self._columns = columns
        self._failure, self._host_loss = _Topic(), _Topic()
        self._step, self._restore = 0, ""
        self._heard: deque[str] = deque(maxlen=MAX_KINDS)

    def overhear(self, text: str) -> None:
        """Note a message that the terminal has shown, so that its reason and advice are not repeated."""
        self._heard.append(text)

    def about(self, job: JobView | None, now_s: float) -> list[list[str]]:
        """Return the messages that are due. ``job`` is None while it starts or recovers."""
        protection, before = job.get("protection") if job else None, self._step
        self._step = job["step"] if job else 0
        if protection and protection.get("is_provisional"):
            protection = None
        loss = protection.get("host_loss") if protection else None
        text = f"{protection['loses']} {protection['reason']}" if protection else ""
        is_due = self._failure.follow(text, now_s)
        is_loss_due = self._host_loss.follow(loss["reason"] if loss else "", now_s)
        # Ranks that make no step may have failed already.
        if not (job and protection) or 0 < self._step == before:
            return []
        messages = []
        if is_due:
            self._failure.note_told()
            messages.append(self._lines(protection, is_in_place=bool(job["spec"].get("in_place"))))
        if loss and is_loss_due and not self._failure.is_settling(now_s):  # it builds on that
            self._host_loss.note_told()
            messages.append(wrapped(loss["reason"], self._columns) + self._advice(loss.get("advice", "")))  # fmt: skip
        return messages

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
        return lines + self._advice((protection.get("changes") or [protection["advice"]])[0])

    def _advice(self, advice: str) -> list[str]:
        if not self._is_news(advice):
            return []
        self._heard.append(advice)
        return wrapped(f"{INDENT}{advice[:1].upper()}{advice[1:]}.", self._columns)

    def _is_news(self, clause: str) -> bool:
        return bool(clause) and not any(clause in text for text in self._heard)
