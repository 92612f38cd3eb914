"""The schedules that seeds draw: varied, replayable, and possible to finish."""

from __future__ import annotations

import msgspec
import pytest

from chaos.launcher.schedule import (
    ENDINGS,
    LOSSES,
    MOVES,
    OURS,
    TORCHRUN,
    Aim,
    Kind,
    Mode,
    Resizes,
    Schedule,
    Successor,
    draw,
    draw_endings,
    draw_resizes,
)
from distroml.launcher import options

SCHEDULES = [draw(seed) for seed in range(300)]
FAULTS = [fault for schedule in SCHEDULES for fault in schedule.faults]


def test_a_seed_determines_a_schedule_which_survives_its_file() -> None:
    for schedule in SCHEDULES[:30]:
        assert draw(schedule.seed) == schedule
        assert msgspec.json.decode(msgspec.json.encode(schedule), type=Schedule) == schedule


def test_every_line_and_fault_is_drawn() -> None:
    assert {schedule.mode for schedule in SCHEDULES} == set(Mode)
    assert {schedule.hosts for schedule in SCHEDULES} == {1, 2, 3, 4, 5}
    shapes = {
        (s.static, s.fewest < s.most, s.hosts > s.most, not s.max_restarts) for s in SCHEDULES
    }
    assert len(shapes) == 2**4
    assert {fault.kind for fault in FAULTS} == set(Kind) - {*ENDINGS, *MOVES}
    assert {fault.successor for fault in FAULTS if fault.kind in LOSSES} == set(Successor)
    reports = {(fault.kind, fault.lasts_s > 0) for fault in FAULTS}
    assert reports >= {(k, late) for k in (Kind.RANK_KILL, Kind.DEVICE_ERROR) for late in (0, 1)}
    for detail in ("dns_s", "aborts", "twice"):
        assert any(getattr(fault, detail) for fault in FAULTS)


def test_every_ending_is_drawn_on_the_same_hosts_and_on_others() -> None:
    schedules = [draw_endings(seed) for seed in range(100)]
    drawn = {(fault.kind, fault.successor) for schedule in schedules for fault in schedule.faults}
    places = Successor.SAME_HOST, Successor.NEW_NAME
    assert drawn == {(kind, place) for kind in ENDINGS for place in places}
    assert msgspec.json.decode(msgspec.json.encode(schedules), type=list[Schedule]) == schedules
    assert "state_dir" in options.parse(schedules[0].command(OURS, 0)[1:], {}).extra


def test_every_move_is_drawn_for_both_models_and_leaves_a_host_with_the_state() -> None:
    schedules = [draw_resizes(seed) for seed in range(200)]
    moves = {
        (kind, aim) for kind in (*LOSSES, Kind.HOST_LEAVES) for aim in (Aim.NONE, Aim.NEW_RANK)
    }
    moves |= {(Kind.HOST_JOINS, aim) for aim in Aim}
    for model in (Resizes.DDP, Resizes.FSDP2):
        assert {(f.kind, f.aim) for s in schedules if s.resizes is model for f in s.faults} == moves
    assert msgspec.json.decode(msgspec.json.encode(schedules), type=list[Schedule]) == schedules
    for schedule in schedules:
        assert 1 <= min(schedule.worlds) <= max(schedule.worlds) <= schedule.most * schedule.ranks_per_host  # fmt: skip
        assert options.may_resize(options.parse(schedule.command(OURS, 0)[1:], {}))


def test_what_takes_long_is_rare() -> None:
    lengths_s = [fault.lasts_s for fault in FAULTS if fault.kind in (Kind.OUTAGE, Kind.PAUSE)]
    assert 1 <= min(lengths_s) < 60 < max(lengths_s) <= 90
    assert sum(length_s > 25 for length_s in lengths_s) < len(lengths_s) / 4
    assert sum(schedule.mode.uses_torch for schedule in SCHEDULES) < len(SCHEDULES) / 5


def test_faults_leave_a_launcher_that_knows_the_run_and_enough_hosts() -> None:
    for schedule in SCHEDULES:
        slots, broken = set(range(schedule.hosts)), 0
        steps = [fault.step for fault in schedule.faults] + [schedule.steps]
        assert steps == sorted(set(steps))
        for fault in schedule.faults:
            assert slots >= set(fault.slots), schedule
            broken += fault.kind is Kind.DEVICE_LOST
            if fault.kind in LOSSES:
                assert slots - set(fault.slots), schedule
                assert 0 in slots, schedule
                slots -= set(fault.slots) if fault.successor is Successor.NONE else set()
        assert len(slots) - broken >= schedule.fewest, schedule


@pytest.mark.parametrize("mode", Mode)
def test_torchrun_gets_the_same_line_without_our_options(mode: Mode) -> None:
    schedule = next(schedule for schedule in SCHEDULES if schedule.mode is mode)
    ours, theirs = (options.parse(schedule.command(name, 1)[1:], {}) for name in (OURS, TORCHRUN))
    assert ours.nnodes == theirs.nnodes == (schedule.fewest, schedule.most)
    assert not theirs.extra
    resumes = mode is not Mode.NEVER_RESUMES
    assert ("on_restart" in ours.extra) == ("--resume" in theirs.command("python")) == resumes
    assert "--resume" not in ours.command("python")
