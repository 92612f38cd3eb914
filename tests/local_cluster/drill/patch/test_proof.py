"""When a drill calls a patch proved, and what it says otherwise."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.local_cluster.drill import verdicts
from distroml.local_cluster.drill.patch import proof
from distroml.local_cluster.drill.patch.proposal import Change, Proposal
from distroml.local_cluster.drill.patch.sources import Mark
from distroml.local_cluster.drill.records import Protection, Run
from distroml.local_cluster.drill.text import lines_of
from tests.local_cluster.drill.test_verdicts import calm, killed

ROOT = Path("/code")
DROPPED = "[0] distroml: a start made no step, so the script goes on from its own state"
RESUMED = "[0] distroml: the state of step 5 comes from memory"


def proposal(file: str = "train.py") -> Proposal:
    [loop] = ast.parse("for x in y: pass").body
    assert isinstance(loop, ast.For)
    return Proposal([Mark(file, loop, "batches")], {file: Change(b"a\n", b"b\n")}, [])


def shown(patch: verdicts.Patch) -> str:
    return "\n".join(lines_of(replace(verdicts.judge(calm(), killed(save=0)), patch=patch)))


@pytest.mark.parametrize("save", [4, 5])
def test_the_same_bits_and_at_most_one_step_prove_it(save: int) -> None:
    patch = proof.judge(proposal(), ROOT, calm(), replace(killed(save=save), log=[RESUMED]))
    assert (patch.proved, patch.reason, patch.lines) == (True, "", ["train.py:1 distroml.batches"])
    assert "--apply" in shown(patch)
    assert "DISTROML_SNAPSHOT_EVERY" in shown(patch)
    assert shown(patch).endswith("That is without the patch.")


@pytest.mark.parametrize(
    ("run", "words"),
    [
        (replace(killed(save=3), log=[RESUMED]), "repeated 2 steps"),
        (
            replace(killed("other", 5), log=[RESUMED, "[1] distroml: the batch differs"]),
            "other weights: the batch differs",
        ),
        (
            replace(
                killed(save=5), protection=Protection(loses="everything", reason="'it' is lost")
            ),
            "did not resume from memory: 'it' is lost",
        ),
        (
            Run(problem="failed: exit code 1", log=["[0] ModuleNotFoundError: distroml"]),
            "Before the kill, the patched program failed: exit code 1 (ModuleNotFoundError: distroml)",
        ),
        (
            replace(killed(save=5), log=[RESUMED, "[0] RuntimeError: size", DROPPED]),
            "from its own state (RuntimeError: size)",
        ),
        (replace(killed("", 5), log=[RESUMED]), "could not be read"),
    ],
    ids=["steps", "weights", "own save", "failed", "dropped", "unread"],
)
def test_a_failed_proof_gives_the_reason_of_its_run(run: Run, words: str) -> None:
    patch = proof.judge(proposal(), ROOT, calm(), run)
    assert not patch.proved
    assert words in patch.reason
    assert "does not recommend" in shown(patch)
    assert "--apply" not in shown(patch)


def test_only_an_unprotected_script_gets_a_patch() -> None:
    runs = killed(), replace(killed(save=5), log=[RESUMED]), killed(save=3), killed(save=0)
    wanted = [proof.is_unprotected(calm(), verdicts.judge(calm(), run)) for run in runs]
    assert wanted == [False, False, True, True]


def test_a_patch_that_no_run_can_prove_is_only_printed() -> None:
    report = verdicts.judge(calm(), killed(save=0))
    assert proof.why_not_tried(proposal(), report) == ""
    unseeded = verdicts.judge(calm("other", sample="unseeded"), killed(save=0))
    assert "does not repeat" in proof.why_not_tried(proposal(), unseeded)
    installed = proposal("/site-packages/own/train.py")
    patch = proof.unproved(installed, ROOT, proof.why_not_tried(installed, report))
    assert "outside of the folder" in patch.reason
    assert (patch.directory, patch.diff.split()[1]) == ("/site-packages/own", "a/train.py")
