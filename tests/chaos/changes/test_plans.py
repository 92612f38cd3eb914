"""What seeds draw, and the projects that come of it."""

from __future__ import annotations

import ast
from pathlib import Path

import msgspec
import pytest

from chaos.changes import composer, site
from chaos.changes.plans import OF_VALUES, Change, Damage, Ending, Plan, Script, Setting, draw

PLANS = [draw(seed) for seed in range(100)]
LINKS = [link for plan in PLANS for link in plan.links]
SETTING = Setting(steps=20)


def test_a_seed_always_draws_the_same_plan_which_survives_its_file() -> None:
    assert msgspec.json.decode(msgspec.json.encode(PLANS), type=list[Plan]) == [*map(draw, range(100))]  # fmt: skip


def test_everything_is_drawn() -> None:
    assert {link.ending for link in LINKS} == set(Ending)
    assert {change for link in LINKS for change in link.changes} == set(Change)
    assert {link.damage for link in LINKS} == {None, *Damage}


@pytest.mark.parametrize("change", sorted(set(Change) - set(OF_VALUES)))
def test_each_harmless_change_also_comes_without_a_reason_to_ask(change: Change) -> None:
    calm = (link for link in LINKS if not (link.damage or link.confirms_at_once))
    assert any(change in link.changes and not set(link.changes) & set(OF_VALUES) for link in calm)


def test_the_steps_change_only_as_planned_and_outlast_each_ending() -> None:
    for plan in PLANS:
        for run, link in enumerate(plan.links):
            assert (plan.steps_of(run) != plan.steps_of(run + 1)) == (Change.STEPS in link.changes)
            assert link.ending is Ending.FINISH or plan.steps_of(run) > link.step + 8


@pytest.mark.parametrize("change", sorted(set(Change) - {Change.STEPS, Change.NEIGHBOR}))
def test_each_change_changes_one_thing(change: Change) -> None:
    def supplied(setting: Setting) -> list[object]:
        command = composer.arguments(Script(), setting), composer.variables(setting)
        return [setting.project, *command, *composer.project(Script(), setting).values(), composer.library(setting)]  # fmt: skip

    pairs = zip(supplied(SETTING), supplied(SETTING.after(change)), strict=True)
    assert sum(old != new for old, new in pairs) == 1


def test_only_the_oracle_has_checkpoint_code() -> None:
    for script in {plan.script for plan in PLANS}:
        for is_oracle in (False, True):
            source = composer.project(script, SETTING, is_oracle=is_oracle)[composer.SCRIPT]
            ast.parse(source)
            assert ("torch.load" in source) == is_oracle != ("distroml.batches" in source)


@pytest.mark.parametrize("damage", sorted(set(Damage) - {Damage.CLASS_GONE}))
def test_damage_can_be_undone(damage: Damage, tmp_path: Path) -> None:
    def contents() -> dict[Path, tuple[bytes, int]]:
        files = filter(Path.is_file, tmp_path.rglob("*"))
        return {path: (path.read_bytes(), path.stat().st_mode) for path in files}

    for name in ("states/1-step-9/rank-0-of-1", "packs/1-step-9/0f"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(0o600)
    before = contents()

    undo = site.harm(tmp_path, damage)
    assert contents() != before
    undo()
    assert contents() == before
