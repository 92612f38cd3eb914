"""When a drill calls a patch proved, and what it says otherwise."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.local_cluster.drill import landmarks, verdicts
from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.patch import proof
from distroml.local_cluster.drill.patch.proposal import Change, Proposal, propose, rounds
from distroml.local_cluster.drill.patch.sources import Mark
from distroml.local_cluster.drill.records import Protection, Run
from distroml.local_cluster.drill.text import lines_of
from tests.local_cluster.drill.patch.observing import observed
from tests.local_cluster.drill.test_verdicts import calm, killed, restored

ROOT = Path("/code")


def proposal() -> Proposal:
    file = "train.py"
    [loop] = ast.parse("for x in y: pass").body
    assert isinstance(loop, ast.For)
    return Proposal([Mark(file, loop, "batches")], {file: Change(b"a\n", b"b\n")}, [])


def shown(patch: verdicts.Patch) -> str:
    return "\n".join(lines_of(replace(verdicts.judge(calm(), killed(save=0)), patch=patch)))


@pytest.mark.parametrize("save", [4, 5])
def test_the_same_bits_and_at_most_one_step_prove_it(save: int) -> None:
    patch = proof.judge(proposal(), ROOT, calm(), [restored(killed(save=save))], Landmarks())
    assert (patch.proved, patch.reason, patch.lines) == (True, "", ["train.py:1 distroml.batches"])
    assert "--apply" in shown(patch)
    assert "DISTROML_SNAPSHOT_EVERY" in shown(patch)
    assert shown(patch).endswith("That is without the patch.")


@pytest.mark.parametrize(
    ("run", "words"),
    [
        (restored(killed(save=3)), "repeated 2 steps"),
        (
            restored(killed("other", 5), differs="batch 3"),
            "other weights: batch 3",
        ),
        (
            replace(
                killed(save=5), protection=Protection(loses="everything", reason="'it' is lost")
            ),
            "did not resume from memory: 'it' is lost",
        ),
        (
            Run(problem="failed: exit code 1", log=["[0] ModuleNotFoundError: distroml"]),
            "Before the kill, the marked program failed: exit code 1 (ModuleNotFoundError: distroml)",
        ),
        (
            replace(
                restored(killed(save=5), dropped="a start made no step"), log=["RuntimeError: size"]
            ),
            "a start made no step (RuntimeError: size)",
        ),
        (restored(killed("", 5)), "could not be read"),
    ],
    ids=["steps", "weights", "own save", "failed", "dropped", "unread"],
)
def test_a_failed_proof_gives_the_reason_of_its_run(run: Run, words: str) -> None:
    patch = proof.judge(proposal(), ROOT, calm(), [run], Landmarks())
    assert not patch.proved
    assert words in patch.reason
    assert "does not recommend" in shown(patch)
    assert "--apply" not in shown(patch)


@pytest.mark.parametrize(
    ("script", "is_whole", "outcome"),
    [
        ("for epoch in range(9):\n for x in short: opt.step()", False, (True, True)),
        ("while True:\n for i, x in enumerate(short): opt.step()", False, (True, True)),
        ("for epoch in range(1):\n for x in long: opt.step()", False, (True, True)),
        ("for epoch in range(9):\n for x in long: opt.step()", False, (True, False)),
        ("for epoch in range(9):\n for x in Loader(7): opt.step()", False, (True, False)),
        ("for epoch in iter([0]):\n for x in Loader(9): opt.step()", True, (True, True)),
        (
            "for task in range(2):\n for epoch in range(9):\n  for x in short: opt.step()",
            False,
            (True, False),
        ),
        (
            "for seed in range(2):\n opt = Optimizer()\n for x in long: opt.step()",
            False,
            (False, False),
        ),
        (
            "for epoch in range(9):\n for phase in 'train', 'val':\n  for x in short:\n   if phase == 'train': opt.step()",
            False,
            (True, True),
        ),
    ],
    ids=[
        "epochs",
        "while",
        "one epoch",
        "long epochs",
        "early kill",
        "ended",
        "third loop",
        "seeds",
        "phases",
    ],
)
def test_a_patch_is_proved_only_beyond_the_first_round(
    tmp_path: Path, script: str, is_whole: bool, outcome: tuple[bool, bool]
) -> None:
    seen = observed(tmp_path, script)
    marks = replace(landmarks.of_run(calm(), rounds(*seen)), is_whole=is_whole)
    patch = proof.judge(propose(*seen), ROOT, calm(), [restored(killed(save=5))], marks)
    assert (patch.held, patch.proved) == outcome
    assert ("first round of the loop at train.py:1" in shown(patch)) != patch.proved


@pytest.mark.parametrize(("steps", "holds"), [([2], True), ([7, 8], False)])
def test_snapshots_must_go_on_after_the_kill(steps: list[int], holds: bool) -> None:
    run = restored(killed(save=5))
    run.records += [
        replace(run.records[0], kind="missed", step=step, text="a bar") for step in steps
    ]
    patch = proof.judge(proposal(), ROOT, calm(), [run], Landmarks())
    assert (patch.held, "after step 7: a bar" in patch.reason) == (holds, not holds)


def test_a_patch_must_hold_in_each_of_its_kills() -> None:
    runs = [restored(killed(save=5)), restored(killed("other", 5))]
    assert not proof.judge(proposal(), ROOT, calm(), runs, Landmarks()).held


def test_only_an_unprotected_script_gets_a_patch() -> None:
    runs = killed(), restored(killed(save=5)), killed(save=3), killed(save=0)
    wanted = [proof.is_unprotected(calm(), verdicts.judge(calm(), run)) for run in runs]
    assert wanted == [False, False, True, True]


def test_a_patch_that_no_run_can_prove_is_only_printed() -> None:
    report = verdicts.judge(calm(), killed(save=0))
    assert proof.why_not_tried(report) == ""
    unseeded = verdicts.judge(calm("other", sample="unseeded"), killed(save=0))
    assert "does not repeat" in proof.why_not_tried(unseeded)
