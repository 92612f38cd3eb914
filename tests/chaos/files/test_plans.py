"""What seeds draw, and the scripts that are composed from it."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from chaos.__main__ import HELD, main
from chaos.files import catalog, composer, plans, runs, site
from chaos.files.catalog import WRITERS, Shape
from chaos.files.plans import Link, Loop, Moment, Place, draw
from chaos.files.scripts import formats, pace, rotations, streams, updates

PLANS = [draw(seed) for seed in range(200)]
OUTPUTS = [output for plan in PLANS for output in plan.outputs]
SERIES = [series for plan in PLANS for series in plan.series]
KILLS = [kill for plan in PLANS for kill in plan.kills]


def test_a_seed_determines_its_plan(capsys: pytest.CaptureFixture[str]) -> None:
    assert draw(7) == PLANS[7] != PLANS[8]
    assert main(["files", "--seed", "7", "--count", "2", "--list"]) == HELD
    assert capsys.readouterr().out == f"seed 7: {PLANS[7]}\nseed 8: {PLANS[8]}\n"


def test_a_seed_that_cannot_run_does_not_pass_or_end_the_others(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(runs, "LIBRARIES", ("no_such_library",))
    assert runs.run_all({tmp_path / "a": PLANS[1], tmp_path / "b": PLANS[2]}, jobs=1, programs=runs.PROGRAMS, torchrun=None, keeps_all=False) == [None, None]  # fmt: skip
    assert "seed 2: could not run: the scripts need no_such_library" in capsys.readouterr().out


def test_200_seeds_draw_every_choice() -> None:
    assert {output.writer for output in OUTPUTS} == set(WRITERS)
    assert {series.writer for series in SERIES} == set(catalog.FORMATS)
    assert {series.rotation for series in SERIES} == set(catalog.ROTATIONS)
    assert {series.place for series in SERIES} == set(Place)
    assert {moment for o in OUTPUTS for moment in (o.first, o.last)} == {None, *Moment}
    assert {output.link for output in OUTPUTS} == {None, *Link}
    assert {plan.loop for plan in PLANS if plan.kills} == set(Loop)
    assert {kill.point for kill in KILLS} == {pace.STEP, pace.MIDWAY, pace.UNNAMED, pace.SAVED}
    for trait in ("rank", "is_repeated", "ends_run"):
        assert any(getattr(kill, trait) for kill in KILLS), trait


def test_the_catalog_names_code_that_exists() -> None:
    modules = {Shape.FORMAT: formats, Shape.UPDATE: updates, Shape.STREAM: streams}
    assert all(callable(getattr(modules[w.shape], w.name)) for w in WRITERS.values())
    assert all(issubclass(getattr(rotations, name), rotations.Overwritten) for name in catalog.ROTATIONS)  # fmt: skip


def test_no_plan_does_what_a_plain_restart_would_harm() -> None:
    for output in (output for output in OUTPUTS if output.is_shared):
        only_adds = WRITERS[output.writer].appends or output.writer in catalog.SCORES
        assert only_adds or not (output.first or output.last), output
    for plan in PLANS:
        assert plan.resumes or not plan.tight_mib, plan
        assert all(series.steps for series in plan.series), plan
        for kill in plan.kills:
            assert kill.rank < plan.ranks, plan
            saving = [series.name for series in plan.series if kill.step in series.steps]
            assert kill.series in (saving if kill.point != pace.STEP else [""]), plan


def test_without_mounts_no_failure_meets_a_file_outside() -> None:
    for plan in (plan.without_mounts() for plan in PLANS):
        assert not plan.tight_mib
        if plan.kills:
            paths = [series.stem for series in plan.series]
            paths += [
                output.other_name if output.link else output.path() for output in plan.outputs
            ]
            assert all(path.startswith(f"{Place.WORK}/") for path in paths)


def test_scripts_are_python_and_use_each_writer_of_their_plan() -> None:
    for plan in PLANS[:40]:
        source = composer.package(plan) + composer.script(plan)
        ast.parse(source)
        for use in (*plan.outputs, *plan.series):
            assert f"{WRITERS[use.writer]}" in source
            assert use.name in source
        assert ("import distroml" in source) == (plan.loop is not Loop.UNMARKED)


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("rotation", catalog.ROTATIONS)
def test_a_plain_restart_at_any_point_of_a_save_fits_the_tight_disk(
    rotation: str, is_atomic: bool, tmp_path: Path
) -> None:
    """The script loads its newest whole save, ends with its last, and never needs more room than the plan gives it."""
    series = plans.Series(name="model", writer="as_pickle", rotation=rotation, steps=(), place=Place.TIGHT, size=2**20, is_atomic=is_atomic)  # fmt: skip
    for point in (pace.MIDWAY, pace.SAVED, *[pace.UNNAMED] * is_atomic):
        kill = plans.Kill(step=3, point=point, series=series.name)
        (folder := tmp_path / point).mkdir()
        most_saves = _most_saves_despite(kill, series, folder)
        assert most_saves < plans.Plan(series=(series,), kills=(kill,)).tight_mib


def _most_saves_despite(kill: plans.Kill, series: plans.Series, folder: Path) -> int:
    counts, kills = [], [(kill.step, kill.point)]

    def hold(step: int, point: str, path: str) -> None:
        counts.append(len({entry.inode for entry in site.look(folder).values() if entry.inode}))
        if (step, point) in kills:
            kills.clear()
            raise InterruptedError

    def train() -> rotations.Overwritten:
        saves = getattr(rotations, series.rotation)(f"{folder}/model", ".pkl", formats.as_pickle, formats.content, hold, 100, is_atomic=series.is_atomic)  # fmt: skip
        for step in range(saves.resume(formats.step_in), 8):
            saves.save(step)
        return saves

    with pytest.raises(InterruptedError):
        train()
    assert train().resume(formats.step_in) == 8
    return max(counts)
