"""A drill's observations: the records that ranks write (``runtime.script.inside.injected.drill.recorder``), grouped into runs."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from distroml.model.layout.script_plan import Plan

Start = Literal["cold", "standby", "warm"]
"""How a process began: from nothing, as a standby process with its imports done, or after a rehearsal."""


class Record(Struct, frozen=True, kw_only=True):
    """An event reported by a rank.

    | kind | event |
    |---|---|
    | ``step``, ``kill``, ``end``, ``exit`` | a step, the kill point, the last step that the drill allows, the process's exit |
    | ``evaluation``, ``save``, ``pass`` | after ``step``, the script has called ``eval()``, saved, or begun its data again |
    | ``outside`` | the script was stopped before it changed the file ``text``, outside of the drill's copy |
    | ``restored``, ``dropped`` | a memory snapshot was loaded, or was given up for the reason ``text`` |
    | ``differs`` | the check of a resume has found the difference ``text`` |
    | ``missed``, ``library`` | no snapshot was taken for the reason ``text``, or an object of the package ``text`` has prevented one |
    | ``changed`` | the file or module ``text`` no longer has the code of its stored marks |
    """

    kind: Literal[
        "step", "kill", "end", "exit", "evaluation", "save", "pass", "outside", "restored", "dropped", "differs",
        "changed", "missed", "library",
    ]  # fmt: skip
    step: int
    """The step number, counted from 1 in each run even if the program starts from a checkpoint."""
    rank: int
    ranks: int
    pid: int
    at_ns: int
    start: Start = "cold"
    text: str = ""
    sample: str = ""
    """A hash of some elements of each weight before the step. It can show a difference, but never equality."""
    optimizer_step: int = 0
    """The optimizers' own step count before this step. SGD has none."""
    loop_step: int | None = None
    """The step's number in a loop that recovers in place."""
    digest: str = ""
    """A hash of all trained weights, at an end or exit; empty if they could not be read."""
    saves: dict[str, int] = {}
    """The saves in the working directory with their modification times. Set only at the kill."""
    missing: tuple[str, ...] = ()
    """The saves that existed at the kill but not when this process started. Set only in its first step."""


class Kill(Struct, frozen=True, kw_only=True):
    """The rank that a drill kills, the step in which it does, and whether the rank's whole node is killed."""

    rank: int
    step: int
    node: bool = False


class Protection(Struct, frozen=True, kw_only=True):
    """A job's own forecast of what a failure would cost, with the reason and advice."""

    loses: str
    save_step: int | None = None
    reason: str = ""
    advice: str = ""
    plan: Plan | None = None


class Run(Struct, kw_only=True):
    """The observations from one run of a drill."""

    records: list[Record] = []
    finals: list[Record] = []
    """The last record of each rank in rank order, or an empty list unless all ranks finished."""
    problem: str = ""
    """The reason the job did not finish, or an empty string."""
    log: list[str] = []
    protection: Protection | None = None
    """The job's last forecast, before any kill, of what a failure would cost."""
    kill: Kill | None = None
    killed_at_ns: int | None = None
    restart_reason: str = ""
    """Why a recovery from the kill was given up for another one."""
    warnings: tuple[str, ...] = ()

    def told(self, kind: str) -> str:
        """Return the text of the last record of a kind, if there is one."""
        return next((record.text for record in reversed(self.records) if record.kind == kind), "")

    def all_told(self, kind: str) -> set[str]:
        """Return the texts of all records of a kind."""
        return {record.text for record in self.records if record.kind == kind}

    @property
    def has_ended(self) -> bool:
        """Whether the program has come to its own end."""
        return bool(self.finals) and self.finals[0].kind != "end"

    @property
    def steps(self) -> int:
        return max((record.step for record in self.records if record.kind == "step"), default=0)

    @property
    def digests(self) -> list[str]:
        """The final digest of each rank; empty unless all ranks have one."""
        digests = [record.digest for record in self.finals]
        return digests if all(digests) else []

    @property
    def undisturbed(self) -> list[Record]:
        """The records of the steps that began before any kill."""
        until_ns = self.killed_at_ns or float("inf")
        return [
            record
            for record in self.records
            if record.kind in ("step", "kill") and record.at_ns < until_ns
        ]
