"""Each checker of the launcher finds its violation, and the inherent limits excuse nothing but themselves."""

from __future__ import annotations

from typing import Any, Self

import pytest

from chaos.__main__ import BROKEN, HELD, NOTHING, main
from chaos.launcher import folders, records
from chaos.launcher.checkers import Run, excuses, judge
from chaos.launcher.schedule import OURS, Fault, Kind, Mode, Schedule, Successor
from chaos.launcher.scripts.model import gradient, undisturbed

KILL = Fault(kind=Kind.RANK_KILL, step=15)


class Story:
    """A history in the making, in which a world has trained to step 15 when the only fault strikes the first host."""

    def __init__(self, fault: Fault = KILL, warning: str = "", **line: Any) -> None:
        line = {"hosts": 2, "fewest": 2, "most": 2} | line
        self.schedule = Schedule(faults=(fault,), **line)
        self.history: list[records.Record] = []
        self._now_s = 0.0
        self.add(records.Said, machine="m0", text=warning)
        self.start(1, 0, restarts=0).train(1, 1, 15)
        hit = tuple(f"m{slot}" for slot in fault.slots or (0,))
        self.add(records.Struck, fault=0, machines=hit, launchers=self.schedule.hosts).wait(2)

    def add(self, kind: Any, **fields: Any) -> Self:
        self.history.append(kind(at_s=self.wait(0.01)._now_s, **fields))
        return self

    def wait(self, seconds: float) -> Self:
        self._now_s += seconds
        return self

    def heal(self) -> Self:
        return self.add(records.Healed, fault=0)

    def ranks(self, kind: Any, pid: int, step: int, on: str, **more: int) -> Self:
        machines = on.split()
        for rank, machine in enumerate(machines[: 1 if kind is records.Saved else None]):
            self.add(kind, machine=machine, pid=pid, rank=rank, world=len(machines), step=step, **more)  # fmt: skip
        return self

    def start(self, pid: int, step: int, on: str = "m0 m1", restarts: int = 1) -> Self:
        return self.ranks(records.Started, pid, step, on, restarts=restarts)

    def train(self, pid: int, first: int, last: int, on: str = "m0 m1") -> Self:
        for step in range(first, last + 1):
            self.ranks(records.Stepped, pid, step, on)
            if step % 10 == 0:
                self.ranks(records.Saved, pid, step, on)
        return self

    def finish(self, pid: int, first: int, on: str = "m0 m1", error: int = 0) -> Self:
        steps = self.schedule.steps
        self.train(pid, first, steps, on)
        return self.ranks(records.Finished, pid, steps, on, weight=undisturbed(steps) + error)

    def recover(self) -> Self:
        return self.heal().start(2, 10).finish(2, 11)

    def found(self, torchrun: Story | None = None) -> list[str]:
        run = Run(self.schedule, self.history, torchrun and torchrun.history)
        return [violation.checker for violation in judge(run)]


def test_the_model_does_not_depend_on_the_number_of_ranks() -> None:
    for world in range(1, 11):
        assert sum(gradient(-5, 3, rank, world) for rank in range(world)) == gradient(-5, 3)


def test_a_recovery_passes() -> None:
    assert Story().recover().add(records.Exited, machine="m0", code=0).found() == []


@pytest.mark.parametrize(
    ("kind", "fields", "checker"),
    [
        (records.Left, {"machine": "m0", "what": "process python"}, "leftovers"),
        (records.GaveUp, {"machines": ("m2",)}, "waits_end"),
        (records.Exited, {"machine": "m1", "code": 1}, "exit_codes"),
        (records.Searched, {"newest": 70}, "saves_kept"),
    ],
)
def test_a_bad_end_is_found(kind: Any, fields: dict[str, Any], checker: str) -> None:
    assert Story().recover().add(kind, **fields).found() == [checker]


def test_a_launcher_must_not_succeed_before_the_script() -> None:
    assert Story().add(records.Exited, machine="m2", code=0).recover().found() == ["exit_codes"]


def test_a_wrong_result_is_found() -> None:
    assert Story().start(2, 10).finish(2, 11, error=1).found() == ["same_result"]


def test_a_former_rank_zero_must_not_train_on() -> None:
    story = Story().start(2, 10).train(2, 11, 11).train(1, 16, 16).finish(2, 12)
    assert story.found() == ["one_rank_zero"]


def test_a_script_that_resumes_must_find_its_save() -> None:
    assert Story().start(2, 0).finish(2, 1).found() == ["saves_kept"]


@pytest.mark.parametrize(("max_restarts", "found"), [(0, []), (None, ["saves_kept"])])
def test_a_new_run_after_the_last_restart_may_start_over(
    max_restarts: int | None, found: list[str]
) -> None:
    story = Story(max_restarts=max_restarts).add(records.Exited, machine="m2", code=1)
    assert story.start(2, 0, restarts=0).finish(2, 1).found() == found


@pytest.mark.parametrize(("newest", "found"), [(10, []), (0, ["saves_kept"])])
def test_a_script_that_starts_over_keeps_its_save(newest: int, found: list[str]) -> None:
    story = Story(mode=Mode.NEVER_RESUMES).start(2, 0).add(records.Searched, newest=newest)
    assert story.finish(2, 1).found() == found


@pytest.mark.parametrize(
    ("mode", "first", "found"),
    [
        (Mode.STEPS, 14, []),
        (Mode.STEPS, 13, ["protection"]),
        (Mode.IN_PLACE, 15, []),
        (Mode.IN_PLACE, 14, ["protection"]),
    ],
)
def test_memory_loses_no_more_than_promised(mode: Mode, first: int, found: list[str]) -> None:
    assert Story(mode=mode).start(2, 10).finish(2, first).found() == found


@pytest.mark.parametrize(("first", "found"), [(11, []), (1, ["protection"])])
def test_without_memory_the_save_protects(first: int, found: list[str]) -> None:
    warned = Story(
        mode=Mode.IN_PLACE, warning="a failure now would cost everything despite --in-place"
    )
    assert warned.start(2, 10).finish(2, first).found() == found
    assert Story(mode=Mode.STEPS).start(2, 10, "m1").finish(2, first, "m1").found() == found


def test_a_warning_after_the_fault_is_too_late() -> None:
    story = Story(mode=Mode.STEPS).add(
        records.Said, machine="m0", text="a failure now would cost the steps since the last save"
    )
    assert story.recover().found() == ["protection"]


@pytest.mark.parametrize(
    ("line", "found"), [({}, ["patience"]), ({"hosts": 3}, []), ({"impatient": True}, [])]
)
def test_an_outage_restarts_ranks_only_for_a_reason(line: dict[str, Any], found: list[str]) -> None:
    outage = Fault(kind=Kind.OUTAGE, step=15, slots=(0,), lasts_s=20)
    assert Story(outage, **line).recover().found() == found


def test_we_finish_what_torchrun_finishes() -> None:
    ours = Story(max_restarts=0)
    assert ours.found(torchrun=Story().recover()) == ["finishes"]
    assert ours.found(torchrun=Story()) == []
    assert ours.found() == ["counts"]


@pytest.mark.parametrize(("slot", "found"), [(0, ["finishes"]), (2, [])])
def test_torchrun_proves_nothing_if_it_lost_only_a_waiting_host(
    slot: int, found: list[str]
) -> None:
    ours, theirs = (
        Story(Fault(kind=Kind.HOST_KILL, step=15, slots=(at,)), hosts=3, max_restarts=0)
        for at in (0, slot)
    )
    assert ours.found(torchrun=theirs.recover()) == found


@pytest.mark.parametrize(("finished_on", "found"), [("new m1", ["finishes"]), ("new", [])])
def test_torchrun_proves_nothing_if_only_a_new_run_has_finished(
    finished_on: str, found: list[str]
) -> None:
    kill = Fault(kind=Kind.HOST_KILL, step=15, slots=(0,))
    ours, theirs = (Story(kill, fewest=1, max_restarts=0) for _ in range(2))
    theirs.add(records.Launched, machine="new", slot=0)
    theirs.start(2, 10, finished_on, restarts=0).finish(2, 11, finished_on)
    assert ours.found(torchrun=theirs) == found


def test_torchrun_proves_nothing_if_a_rank_has_outlived_its_launcher() -> None:
    kill = Fault(kind=Kind.LAUNCHER_KILL, step=15, slots=(1,))
    ours = Story(kill, max_restarts=0)
    assert ours.found(torchrun=Story(kill).recover()) == ["finishes"]
    assert ours.found(torchrun=Story(kill).finish(1, 16)) == []


def test_with_enough_restarts_we_finish_what_torchrun_does_not() -> None:
    assert Story().found(torchrun=Story()) == ["finishes"]


def test_a_run_that_no_fault_struck_is_no_pass() -> None:
    story = Story().finish(1, 16)
    story.history = [record for record in story.history if not isinstance(record, records.Struck)]
    assert story.found() == ["counts"]


@pytest.mark.parametrize(
    ("kind", "last", "found"),
    [(Kind.PAUSE, 16, []), (Kind.PAUSE, 17, ["one_rank_zero"]), (Kind.OUTAGE, 16, ["one_rank_zero"])],
)  # fmt: skip
def test_a_paused_host_may_end_its_step(kind: Kind, last: int, found: list[str]) -> None:
    story = Story(Fault(kind=kind, step=15, slots=(0,), lasts_s=20), hosts=3)
    story.start(2, 10, "m2 m1").train(2, 11, 30, "m2 m1").heal().train(1, 16, last, "m0")
    assert story.finish(2, 31, "m2 m1").found() == found


def test_late_dns_excuses_no_second_run() -> None:
    fault = Fault(kind=Kind.HOST_KILL, step=15, slots=(0,), successor=Successor.NEW_NAME, dns_s=9)
    story = Story(fault, fewest=1).start(2, 10, "m1").train(2, 11, 25, "m1")
    story.start(3, 0, "m0f0", restarts=0).train(3, 1, 10, "m0f0").heal().finish(2, 26, "m1")
    assert "one_rank_zero" in story.found()


@pytest.mark.parametrize(
    ("kind", "slots", "hosts", "fewest", "is_excused"),
    [
        (Kind.POWER_LOSS, (0,), 2, 1, True),
        (Kind.POWER_LOSS, (0, 1), 3, 2, True),
        (Kind.POWER_LOSS, (0,), 2, 2, False),
        (Kind.POWER_LOSS, (0,), 3, 1, False),
        (Kind.POWER_LOSS, (0, 1), 5, 2, False),
        (Kind.HOST_KILL, (0,), 2, 1, False),
    ],
)
def test_only_a_silent_majority_may_end_a_run(
    kind: Kind, slots: tuple[int, ...], hosts: int, fewest: int, is_excused: bool
) -> None:
    story = Story(Fault(kind=kind, step=15, slots=slots), hosts=hosts, fewest=fewest)
    assert story.found(torchrun=Story().recover()) == ([] if is_excused else ["finishes"])
    assert bool(excuses(Run(story.schedule, story.history))) == is_excused


def test_a_silent_majority_with_successors_is_no_excuse() -> None:
    fault = Fault(kind=Kind.POWER_LOSS, step=15, slots=(0,), successor=Successor.NEW_NAME)
    assert Story(fault, fewest=1).found(torchrun=Story()) == ["finishes"]


@pytest.mark.parametrize(
    ("story", "status"),
    [(Story().recover(), HELD), (Story(), BROKEN), (Story(max_restarts=0), NOTHING)],
)
def test_a_kept_run_is_judged_again(story: Story, status: int, tmp_path: Any) -> None:
    folders.write_schedule(tmp_path, story.schedule)
    (tmp_path / OURS).mkdir()
    folders.write_history(tmp_path, OURS, story.history)
    assert main(["judge", str(tmp_path)]) == status
    timeline = (tmp_path / OURS / folders.TIMELINE).read_text()
    assert "FAULT on m0: step 15: rank-kill" in timeline
    assert "stepped, step 15" in timeline
    assert "stepped, step 14" not in timeline


def _ended(kind: Kind, whole: tuple[int, ...], warning: str = "") -> Story:
    """Return the story of a run with a state of step 4, which ends after step 15 and leaves these states."""
    fault = Fault(kind=kind, step=15, slots=(0, 1), successor=Successor.SAME_HOST)
    story = Story(fault, mode=Mode.STEPS, max_restarts=0).add(records.Listed, whole=(4,))
    story.add(records.Said, machine="m0", text=warning).add(records.Listed, whole=whole)
    return story.add(records.Exited, machine="m0", code=1).heal()


@pytest.mark.parametrize(
    ("kind", "whole", "resumed", "found"),
    [
        (Kind.SIGTERM, (4, 15), 15, []),
        (Kind.CTRL_C, (4, 14), 14, ["endings"]),
        (Kind.DEADLINE, (4, 14), 14, ["endings"]),
        (Kind.EXCEPTION, (4, 12), 12, []),
        (Kind.HOST_MISSING, (4,), 4, ["endings"]),
        (Kind.FULL_DISK, (4,), 4, ["endings"]),
        (Kind.KILL_IN_WRITE, (4,), 4, []),
        (Kind.KILL_IN_WRITE, (), 0, ["states_kept"]),
        (Kind.KILL_ALL, (4, 12), 4, ["states_kept"]),
    ],
)
def test_an_ending_costs_only_the_steps_that_its_kind_allows(
    kind: Kind, whole: tuple[int, ...], resumed: int, found: list[str]
) -> None:
    assert _ended(kind, whole).start(2, 0).finish(2, resumed + 1).found() == found


def test_a_full_disk_may_cost_steps_if_a_launcher_says_so() -> None:
    story = _ended(Kind.FULL_DISK, (4,), "the state of step 15 could not be written.")
    assert not story.start(2, 0).finish(2, 5).found()


def test_a_run_with_a_state_directory_must_finish_even_without_restarts() -> None:
    assert _ended(Kind.SIGTERM, (4, 15)).found() == ["finishes"]
