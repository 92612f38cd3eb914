"""The checkers of ``distroml-run``: pure functions of a schedule and of the histories that it produced.

One limit is inherent in a run without an outside arbiter, and is excused by name: see ``has_lost_its_majority``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from msgspec import Struct

from chaos.launcher.records import (
    Exited,
    Finished,
    GaveUp,
    Healed,
    Launched,
    Left,
    Listed,
    OfRank,
    Record,
    Said,
    Saved,
    Searched,
    Started,
    Stepped,
    Struck,
    finishers,
    is_warm,
    only,
    starts,
)
from chaos.launcher.schedule import (
    AMPLE_RESTARTS,
    BREAKDOWNS,
    ENDINGS,
    LOSSES,
    SIGNALS,
    SNAPSHOT_EVERY,
    Aim,
    Fault,
    Kind,
    Mode,
    Schedule,
    Successor,
)
from chaos.launcher.scripts.model import undisturbed
from chaos.records import Violation

REPEATED_STEPS = {Mode.STEPS: 2, Mode.EPOCHS: 2, Mode.IN_PLACE: 1}
"""How many steps the modes that keep their state in memory promise to repeat at most."""
_WARNINGS = (
    "a failure now would cost everything",
    "a failure now would cost the steps",
    "does not recover in place",
    "takes no snapshots",
)
"""The words with which DistroML announces that the memory does not protect a script."""
_NOT_WRITTEN = "could not be written"
ROUNDING = 1e-9
"""How far weights of 64 bits may end from an unbroken run's, if the ranks have added their gradients in another order."""


class Run(Struct, frozen=True):
    """A schedule with its history under ``distroml-run``, and with that under torchrun if it was played."""

    schedule: Schedule
    history: Sequence[Record]
    torchrun: Sequence[Record] | None = None

    def struck(self, *kinds: Kind) -> list[tuple[Fault, Struck]]:
        """Return the faults of these kinds that have struck."""
        strikes = [(self.schedule.faults[s.fault], s) for s in only(Struck, self.history)]
        return [(fault, strike) for fault, strike in strikes if fault.kind in kinds]

    def healed_s(self, strike: Struck) -> float:
        ends_s = (end.at_s for end in only(Healed, self.history) if end.fault == strike.fault)
        return min(ends_s, default=math.inf)

    def around(self, strike: Struck) -> tuple[list[Record], list[Record]]:
        """Split the history where the command is started again after an ending."""
        again_s = self.healed_s(strike)
        before = [record for record in self.history if record.at_s <= again_s]
        return before, [record for record in self.history if record.at_s > again_s]

    @property
    def has_finished(self) -> bool:
        return bool(finishers(self.history))


# --- what is excused --------------------------------------------------------------------------------------------


def last_words(run: Run) -> set[OfRank]:
    """Return what ranks did in the step in which their paused host woke up, if others had replaced them."""
    excused: set[OfRank] = set()
    for _, strike in run.struck(Kind.PAUSE):
        if not any(strike.at_s < s.at_s < run.healed_s(strike) for s in starts(run.history)):
            continue
        paused = [
            record for record in only(OfRank, run.history) if record.machine in strike.machines
        ]
        steps = {record.process: record.step for record in paused if record.at_s < strike.at_s}
        excused |= {
            record
            for record in paused
            if record.at_s > strike.at_s and record.step <= steps.get(record.process, -2) + 1
        }
    return excused


def has_lost_its_majority(run: Run) -> bool:
    """Return whether the last fault silenced for good what may have been most voters, and enough hosts for a world of their own."""
    strikes = only(Struck, run.history)
    if not strikes:
        return False
    fault, hosts = run.schedule.faults[strikes[-1].fault], strikes[-1].launchers
    voters = hosts if hosts % 2 else hosts - 1
    lost = len(fault.slots)
    has_vanished = fault.kind is Kind.POWER_LOSS and fault.successor is Successor.NONE
    return has_vanished and 2 * lost > voters and lost >= run.schedule.fewest


def excuses(run: Run) -> list[str]:
    """Name the inherent limits that a run has met."""
    if run.has_finished or not has_lost_its_majority(run):
        return []
    return ["a majority that could train by itself vanished without a packet"]


# --- the checkers -----------------------------------------------------------------------------------------------


def one_rank_zero(run: Run) -> Iterator[str]:
    """No rank 0 takes a step or saves once a later rank 0 has."""
    excused = last_words(run)
    order: list[tuple[str, int]] = []
    for record in only(OfRank, run.history):
        if record.rank or record in excused or not isinstance(record, Stepped | Saved):
            continue
        if record.process not in order:
            order.append(record.process)
        if record.process != order[-1]:
            yield (
                f"rank 0 on {record.machine} was at step {record.step} at {record.at_s:.1f} s, "
                f"after rank 0 on {order[-1][0]} had begun to train"
            )


def saves_kept(run: Run) -> Iterator[str]:
    """A script that resumes finds the newest save. That of a script that does not stays below the working folder."""
    if run.schedule.keeps_state:  # a resume undoes the saves that followed its state
        return
    excused = last_words(run)
    newest = 0
    loads = run.schedule.mode is Mode.RESUMES  # the others may get their state from memory
    restarts, has_failed = run.schedule.max_restarts, False
    for record in run.history:
        if isinstance(record, Exited):
            has_failed |= record.code == 1 and restarts is not None and restarts < AMPLE_RESTARTS
        elif isinstance(record, Started) and has_failed and not record.restarts:
            newest = 0  # a replacement's command has begun another run, which gets no --on-restart
        elif isinstance(record, Saved):
            newest = min(newest, record.step) if record in excused else max(newest, record.step)
        elif isinstance(record, Searched) and record.newest < newest:
            yield f"the save of step {newest} was gone at {record.at_s:.1f} s; the newest had step {record.newest}"
        elif (
            loads and isinstance(record, Started) and record not in excused and record.step < newest
        ):
            yield (
                f"rank {record.rank} on {record.machine} began at step {record.step} at {record.at_s:.1f} s, "
                f"although step {newest} was saved"
            )


def protection(run: Run) -> Iterator[str]:
    """A recovery repeats no more steps than the mode promises, unless a launcher had warned of it before the fault.

    The last save covers the loss of all hosts that train. Of a change of the world size, ``moves_keep_work`` demands more.
    """
    allowed = REPEATED_STEPS.get(run.schedule.mode)
    if allowed is None or run.schedule.keeps_state or run.schedule.resizes:
        return
    excused = last_words(run)
    latest: dict[int, Stepped] = {}
    processes: set[tuple[str, int]] = set()
    saved, has_warned, is_covered = 0, False, True
    for record in run.history:
        if isinstance(record, Said):
            has_warned |= any(words in record.text for words in _WARNINGS)
        elif isinstance(record, Struck):
            holders = {step.machine for step in latest.values()}
            is_of_hosts = bool(run.schedule.faults[record.fault].slots)
            is_covered = not has_warned and not (is_of_hosts and holders <= set(record.machines))
        elif isinstance(record, Saved):
            saved = min(saved, record.step) if record in excused else record.step
        elif isinstance(record, Stepped) and record not in excused:
            if record.process not in processes and (before := latest.get(record.rank)):
                is_in_memory = is_covered and before.world == record.world
                if record.step - 1 < (before.step - allowed if is_in_memory else saved):
                    yield (
                        f"rank {record.rank} had completed step {before.step}, and went on with step {record.step} "
                        f"at {record.at_s:.1f} s; the last save had step {saved}"
                    )
            processes.add(record.process)
            latest = {rank: step for rank, step in latest.items() if rank < record.world}
            latest[record.rank] = record


def states_kept(run: Run) -> Iterator[str]:
    """Only a later whole state replaces a whole state, and the next run begins no earlier than at the newest."""
    newest = 0
    for listed in only(Listed, run.history):
        if max(listed.whole, default=0) < newest:
            yield f"the whole state of step {newest} was gone at {listed.at_s:.1f} s, leaving {[*listed.whole]}"
        newest = max(listed.whole, default=0)
    for fault, strike in run.struck(*ENDINGS):
        before, after = run.around(strike)
        kept = max((step for listed in only(Listed, before) for step in listed.whole), default=0)
        for first in only(Stepped, after)[:1]:
            if first.step <= kept:
                yield f"after the {fault.kind}, the run went on with step {first.step}, although the state of step {kept} was whole"


def endings(run: Run) -> Iterator[str]:
    """A signal repeats no step, and a deadline none from before its notice. A breakdown goes back to a recent snapshot.

    If a full disk costs steps, a launcher has said so.
    """
    for fault, strike in run.struck(*ENDINGS):
        before, after = run.around(strike)
        steps = only(Stepped, before)
        done = max((record.step for record in steps), default=0)
        later = [said.text for said in only(Said, before) if said.at_s > strike.at_s - 1]
        has_said = any(_NOT_WRITTEN in text for text in later)
        if fault.kind in SIGNALS or (fault.kind is Kind.FULL_DISK and not has_said):
            due = done
        elif fault.kind is Kind.DEADLINE:
            due = max((record.step for record in steps if record.at_s < strike.at_s), default=0)
        elif fault.kind in BREAKDOWNS:
            due = done - 2 * SNAPSHOT_EVERY  # the newest may not have reached all hosts
        else:
            continue
        for first in only(Stepped, after)[:1]:
            if first.step <= due:
                yield f"the {fault.kind} ended the run after step {done}, and the next went on with step {first.step}"


def patience(run: Run) -> Iterator[str]:
    """The same ranks go on after an outage or a pause, if no host could be spared and the script was willing to wait."""
    for fault, strike in run.struck(Kind.OUTAGE, Kind.PAUSE):
        if run.schedule.impatient or strike.launchers > run.schedule.fewest:
            continue
        later_s = (other.at_s for other in only(Struck, run.history) if other.at_s > strike.at_s)
        next_s = min(later_s, default=math.inf)
        for start in starts(run.history):
            if strike.at_s < start.at_s < next_s:
                yield f"the {fault.kind} of {fault.lasts_s} s restarted rank {start.rank}, although no host could be spared"


def waits_end(run: Run) -> Iterator[str]:
    """Every launcher exits once training has stood still for longer than all its timeouts."""
    for end in only(GaveUp, run.history):
        yield f"the launchers on {', '.join(end.machines)} still ran at {end.at_s:.0f} s"


def leftovers(run: Run) -> Iterator[str]:
    """No process, temporary file or shared memory outlives the launchers."""
    for left in only(Left, run.history):
        yield f"{left.machine} was left with {left.what}"


def exit_codes(run: Run) -> Iterator[str]:
    """The launchers of the ranks that finished exit with 0, and none does if the script has not finished."""
    ends = finishers(run.history)
    last_run_s = max((run.healed_s(strike) for _, strike in run.struck(*ENDINGS)), default=0.0)
    for launcher in only(Exited, run.history):
        if launcher.code == 0 and not (ends and ends[0].at_s < launcher.at_s):
            yield f"the launcher on {launcher.machine} exited with 0 before the script had finished"
        elif (
            launcher.code
            and launcher.at_s > last_run_s
            and any(end.machine == launcher.machine for end in ends)
        ):
            yield f"the launcher on {launcher.machine} exited with {launcher.code}, although its ranks finished"


def finishes(run: Run) -> Iterator[str]:
    """We finish what torchrun finishes, and with enough restarts every schedule."""
    if run.has_finished or has_lost_its_majority(run):
        return
    step = max((record.step for record in only(Stepped, run.history)), default=0)
    got = f"we got to step {step} of {run.schedule.steps}"
    restarts = run.schedule.max_restarts
    if _has_torchrun_recovered(run):
        yield f"torchrun finished, and {got}"
    elif restarts is None or restarts >= AMPLE_RESTARTS or run.schedule.keeps_state:
        yield f"hosts and restarts were enough, but {got}"


def _has_torchrun_recovered(run: Run) -> bool:
    theirs = Run(run.schedule, run.torchrun or (), None)
    if not finishers(theirs.history):
        return False
    return not (_was_spared(run) or _began_anew(theirs) or _has_orphans(theirs))


def _has_orphans(run: Run) -> bool:
    """Return whether a rank has finished whose launcher was killed. DistroML ends such ranks, as ``leftovers`` demands."""
    ends = {end.process for end in finishers(run.history)}
    return any(
        start.process in ends and start.machine in strike.machines and start.at_s < strike.at_s
        for _, strike in run.struck(Kind.LAUNCHER_KILL)
        for start in only(Started, run.history)
    )


def _began_anew(run: Run) -> bool:
    """Return whether the script was finished only by launchers that started after the loss of the endpoint's host.

    With that host, torchrun loses its run and its count of restarts. The command on the next one begins another run.
    """
    launched_s = {launch.machine: launch.at_s for launch in only(Launched, run.history)}
    first_s = min(launched_s.get(end.machine, -math.inf) for end in finishers(run.history))
    return any(0 in fault.slots and strike.at_s < first_s for fault, strike in run.struck(*LOSSES))


def _was_spared(run: Run) -> bool:
    """Return whether more lost hosts had ranks under ``distroml-run`` than under torchrun.

    Of more hosts than MAX, torchrun takes those that come first, so a fault may by chance hit one that only waits.
    """

    def losses(history: Sequence[Record]) -> int:
        count, holders = 0, dict[int, str]()
        for record in history:
            if isinstance(record, Stepped):
                holders = {rank: on for rank, on in holders.items() if rank < record.world}
                holders[record.rank] = record.machine
            elif isinstance(record, Struck) and run.schedule.faults[record.fault].kind in LOSSES:
                count += not set(record.machines).isdisjoint(holders.values())
        return count

    return losses(run.torchrun or ()) < losses(run.history)


def same_result(run: Run) -> Iterator[str]:
    """Every rank that finishes has the weight of an undisturbed run."""
    if run.schedule.resizes:
        return
    expected = undisturbed(run.schedule.steps)
    for end in only(Finished, run.history):
        if end.weight != expected:
            yield f"rank {end.rank} on {end.machine} finished with the weight {end.weight}, not {expected}"


def follows_hosts(run: Run) -> Iterator[str]:
    """A run that may resize comes to train on all hosts that it has."""
    for end in only(Healed, run.history) if run.schedule.resizes else ():
        worlds = [step.world for step in only(Stepped, run.history) if step.at_s <= end.at_s]
        if worlds[-1:] != [wanted := run.schedule.worlds[end.fault + 1]]:
            yield f"after the fault of {run.schedule.faults[end.fault]}, {wanted} ranks did not come to train"


def moves_keep_work(run: Run) -> Iterator[str]:
    """A growth repeats no step, and a loss or a kill at most two intervals of snapshots, so no run starts over.

    One host is lost at a time, which leaves a whole snapshot. The newest may not have reached its second host.
    """
    if not run.schedule.resizes:
        return
    last: Stepped | None = None
    strikes: list[Struck] = []
    for record in run.history:
        if isinstance(record, Struck):
            strikes.append(record)
        elif isinstance(record, Stepped) and record.rank == 0:
            if last and (record.process != last.process or record.step <= last.step):
                allowed = 2 * run.schedule.every if _may_cost_steps(run, strikes) else 0
                if record.step <= last.step - allowed:
                    yield (
                        f"{last.world} ranks had completed step {last.step}, and {record.world} went on with step "
                        f"{record.step} at {record.at_s:.1f} s; {allowed} may be repeated"
                    )
                strikes = []
            last = record


def _may_cost_steps(run: Run, strikes: Sequence[Struck]) -> bool:
    """Return whether one of the strikes since a world's first step has hit ranks that had no snapshot of their last."""
    firsts: dict[int, Struck] = {}
    for strike in only(Struck, run.history):
        firsts.setdefault(strike.fault, strike)
    for strike in strikes:
        fault, first = run.schedule.faults[strike.fault], firsts[strike.fault]
        is_after_snapshot = fault.aim in (Aim.NEW_RANK, Aim.NEW_HOST) and first in strikes
        if fault.kind is not Kind.HOST_JOINS or not (strike is first or is_after_snapshot):
            return True
    return False


def same_samples(run: Run) -> Iterator[str]:
    """On any number of ranks, each step has the global batch of an unbroken run, and so each epoch every sample once."""
    if not run.schedule.resizes:
        return
    from chaos.launcher.scripts.regression import unbroken  # which loads torch

    expected = dict(enumerate(unbroken(run.schedule.steps).samples, 1))
    shares: dict[tuple[int, int], dict[int, tuple[int, ...]]] = {}
    complete: set[int] = set()
    for record in only(Stepped, run.history):
        ranks = shares.setdefault((record.step, record.world), {})
        ranks[record.rank] = record.samples
        if len(ranks) == record.world:
            complete.add(record.step)
            found = sorted(sample for share in ranks.values() for sample in share)
            if found != (wanted := expected.get(record.step, [])):
                yield f"step {record.step} on {record.world} ranks had the samples {found}, not {wanted}"
    if run.has_finished and (missing := expected.keys() - complete):
        yield f"no world has completed step {min(missing)}"


def same_weights(run: Run) -> Iterator[str]:
    """A run that has resized ends with the weights of an unbroken run, apart from rounding."""
    if not (run.schedule.resizes and run.has_finished):
        return
    from chaos.launcher.scripts.regression import unbroken  # which loads torch

    expected = unbroken(run.schedule.steps).weights
    for end in only(Finished, run.history):
        errors = [abs(own - other) for own, other in zip(end.weights, expected, strict=True)]
        if not all(error <= ROUNDING for error in errors):
            yield f"rank {end.rank} on {end.machine} finished up to {max(errors):.1e} from an unbroken run's weights"


def counts(run: Run) -> Iterator[str]:
    """Enough happened for a verdict: the script trained, faults struck, and torchrun had its turn if we failed."""
    struck = {strike.fault for strike in only(Struck, run.history)}
    if not only(Stepped, run.history) or not struck:
        yield "no fault struck a script that trained"
    elif run.has_finished and len(struck) < len(run.schedule.faults):
        yield f"only {len(struck)} of {len(run.schedule.faults)} faults struck"
    elif run.schedule.rehearses and not is_warm(run.history):
        yield "no standby process became warm"
    elif run.has_finished and (missed := _missed_aims(run)):
        yield f"the moment for a kill of {missed[0]} never came"
    elif run.schedule.keeps_state or run.schedule.resizes:
        return
    elif not (run.has_finished or has_lost_its_majority(run) or only(Stepped, run.torchrun or ())):
        yield "we did not finish, and torchrun did not train"


def _missed_aims(run: Run) -> list[Aim]:
    struck = [strike.fault for strike in only(Struck, run.history)]
    faults = enumerate(run.schedule.faults)
    return [fault.aim for index, fault in faults if fault.aim and struck.count(index) < 2]


CHECKERS: dict[str, Callable[[Run], Iterator[str]]] = {
    check.__name__: check
    for check in (
        *(one_rank_zero, saves_kept, protection, patience, waits_end, leftovers),
        *(states_kept, endings, exit_codes, finishes, same_result),
        *(follows_hosts, moves_keep_work, same_samples, same_weights, counts),
    )
}


def judge(run: Run) -> list[Violation]:
    """Return the first violation that each checker finds. Later ones mostly follow from it."""
    firsts = {name: next(check(run), "") for name, check in CHECKERS.items()}
    return [Violation(checker=name, what=what) for name, what in firsts.items() if what]
