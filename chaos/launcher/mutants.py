"""Deliberate bugs in ``distroml-run``, each with a schedule under which one checker must notice it."""

from __future__ import annotations

import time
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from chaos.launcher import runs
from chaos.launcher.schedule import Fault, Kind, Mode, Resizes, Schedule, Successor
from chaos.mutants import Verdict
from chaos.under_test.edits import Edit, returning


class Mutant(Struct, frozen=True, kw_only=True):
    """One promise of the launcher that is no longer kept, and how it is to be noticed."""

    name: str
    breaks: str
    edit: Edit
    caught_by: str
    schedule: Schedule
    needs_torchrun: bool = False
    short: bool = False
    """Belongs to the short set, which ``make test-chaos`` plays."""


async def play(mutant: Mutant, folder: Path) -> Verdict:
    """Run a mutant under its schedule. It is caught if its checker finds a violation."""
    began_s = time.monotonic()
    verdict = await runs.run(
        mutant.schedule, folder, torchrun=mutant.needs_torchrun, edits=[mutant.edit]
    )
    return Verdict.of(verdict.violations, mutant.caught_by, folder, time.monotonic() - began_s)


_KILL = Schedule(hosts=1, fewest=1, most=1, faults=(Fault(kind=Kind.RANK_KILL, step=35),))
_OUTAGE = Fault(kind=Kind.OUTAGE, step=15, slots=(0,), lasts_s=25)
_PAIR = Schedule(hosts=2, fewest=2, most=2, faults=(replace(_OUTAGE, slots=(1,)),))
_SIGTERM = Fault(kind=Kind.SIGTERM, step=14, slots=(0,), successor=Successor.SAME_HOST)
_ENDED = Schedule(mode=Mode.STEPS, hosts=1, fewest=1, most=1, max_restarts=0, loads_own_save=False, faults=(_SIGTERM,))  # fmt: skip
_SHRINKS = Schedule(mode=Mode.EPOCHS, resizes=Resizes.DDP, hosts=2, fewest=1, most=2, has_standby=False, faults=(Fault(kind=Kind.HOST_KILL, step=15, slots=(1,)),))  # fmt: skip
_JOIN = Fault(kind=Kind.HOST_JOINS, step=15, slots=(1,), successor=Successor.NEW_NAME)

MUTANTS = (
    Mutant(
        name="cut-off-ranks-train",
        breaks="a host that is cut off does not suspend its ranks before a spare replaces them",
        edit=returning("launcher.ranks.suspension", "apply", "None", is_method=True),
        caught_by="one_rank_zero",
        schedule=Schedule(hosts=3, fewest=1, most=1, faults=(_OUTAGE,)),
    ),
    Mutant(
        name="on-restart-forgotten",
        breaks="a restarted script does not get the arguments of --on-restart",
        edit=returning("runtime.script.worker.processes.on_restart", "restart_arguments", "[]"),
        caught_by="saves_kept",
        schedule=_KILL,
        short=True,
    ),
    Mutant(
        name="unread-saves-lost",
        breaks="a restarted script overwrites the saves that it has not read",
        edit=returning(
            "runtime.script.inside.injected.workdir.unread_saves",
            "_is_unread",
            "False",
            is_method=True,
        ),
        caught_by="saves_kept",
        schedule=replace(_KILL, mode=Mode.NEVER_RESUMES),
    ),
    Mutant(
        name="snapshots-not-taken",
        breaks="distroml.steps takes no snapshots, and does not say so",
        edit=returning(
            "runtime.script.inside.restore.rollback.training", "_snapshot", "None", is_method=True
        ),
        caught_by="protection",
        schedule=replace(_KILL, mode=Mode.STEPS),
    ),
    Mutant(
        name="silent-hosts-given-up",
        breaks="a silent host is given up although nothing can replace it",
        edit=returning("runtime.coordinator.health.silence", "is_worth_waiting", "False"),
        caught_by="patience",
        schedule=_PAIR,
    ),
    Mutant(
        name="restarts-refused",
        breaks="a killed rank ends the run although --max-restarts allows a restart",
        edit=returning(
            "runtime.coordinator.lifecycle.restarts.refusals", "refusal_of", "Refusal.OWN_ERROR"
        ),
        caught_by="finishes",
        schedule=replace(_KILL, max_restarts=1),
        needs_torchrun=True,
    ),
    Mutant(
        name="launchers-wait-for-ever",
        breaks="a launcher ignores its timeouts",
        edit=returning("launcher.rendezvous.waits", "overdue", "''", is_method=True),
        caught_by="waits_end",
        schedule=replace(
            _PAIR, impatient=True, faults=(Fault(kind=Kind.POWER_LOSS, step=15, slots=(1,)),)
        ),
    ),
    Mutant(
        name="failure-exits-with-0",
        breaks="a launcher exits with 0 after its job has failed",
        edit=Edit("distroml.launcher.run", '== "COMPLETED" else FAILED_EXIT', "else FAILED_EXIT"),
        caught_by="exit_codes",
        schedule=replace(_KILL, max_restarts=0),
    ),
    Mutant(
        name="private-folder-stays",
        breaks="a launcher leaves its private folder behind",
        edit=returning("launcher.private_node.directory", "remove", "None"),
        caught_by="leftovers",
        schedule=_KILL,
    ),
    Mutant(
        name="signal-keeps-old-step",
        breaks="a signal has the last snapshot written, and no fresh one",
        edit=returning(
            "runtime.script.inside.restore.rollback.training",
            "_snapshot_for_sure",
            "None",
            is_method=True,
        ),
        caught_by="endings",
        schedule=_ENDED,
    ),
    Mutant(
        name="states-deleted-first",
        breaks="a write that fails deletes the earlier states to make room",
        edit=Edit(
            "distroml.launcher.state.writer",
            "to.folder.discard_packs(name)",
            "to.folder.store.delete('states')",
        ),
        caught_by="states_kept",
        schedule=replace(_ENDED, faults=(replace(_SIGTERM, kind=Kind.FULL_DISK),)),
    ),
    Mutant(
        name="shrink-starts-over",
        breaks="the ranks are not told that their number may change",
        edit=Edit("distroml.launcher.ranks.commands", 'common[RESIZES] = "1"', "pass"),
        caught_by="moves_keep_work",
        schedule=_SHRINKS,
    ),
    Mutant(
        name="growth-takes-no-snapshot",
        breaks="a growth ends the ranks without asking them for a snapshot",
        edit=Edit(
            "distroml.runtime.coordinator.lifecycle.planned.migration",
            "room.ask(turn, run, joining, reason)",
            "_end_to_grow(turn, run)",
        ),
        caught_by="moves_keep_work",
        schedule=replace(_SHRINKS, hosts=1, every=100, faults=(_JOIN,)),
    ),
    Mutant(
        name="batch-not-kept",
        breaks="--keep-batch-of does not reach the ranks",
        edit=Edit("distroml.launcher.ranks.commands", '"keep_batch_of" in line.given', "False"),
        caught_by="same_samples",
        schedule=replace(_SHRINKS, has_fixed_batch=True),
    ),
)
