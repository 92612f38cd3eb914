"""Recovery in place and the Hugging Face adapter work with the oldest and the newest frameworks."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from tests.stacks.environments import NEWEST, OLDEST, ROOT, STACKS, Stack
from tests.stacks.jobs import PROJECT, Jobs
from tests.suite.references import Digests, file_for, kept

TIMEOUT_S = 900
pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_S)]

IN_PLACE = "tests/runtime/script/inside/fronts/frameworks"
ADAPTER = "tests/runtime/training/frameworks/huggingface"
SUITES = {
    "trainer": (
        f"{IN_PLACE}/trainer/test_recovery.py",
        "steps or epochs or rotation or end or resumed",
    ),
    # TRL 0.26 leaves its padding in the native tokenizer, so a new rank 0 saves another tokenizer.json until it has generated.
    "trl-peft": (f"{IN_PLACE}/trainer/test_recovery.py", "sft or dpo or grpo and not kept"),
    "accelerate": (f"{IN_PLACE}/accelerate/test_recovery.py", "death or stream or workers"),
    "lightning": (f"{IN_PLACE}/lightning/test_recovery.py", "death or manual or old-name"),
    # The adapter computes alike on all versions, but its references do not: Trainer 4.57 counts a text's first token, which has
    # no loss, and TRL 0.26 does not learn a token that joins prompt and completion.
    "adapter": (f"{ADAPTER}/test_like_trainer.py", "not (texts or completions or tied_weights)"),
    # Before Transformers 5, Marian has no embed_tokens of its own.
    "export": (f"{ADAPTER}/test_export.py", "merged_model and not marian or bfloat16"),
    # Before Transformers 5, the original frequencies are the same tensor as the current ones.
    "rope": ("tests/runtime/training/state/changes/test_caches.py", "Rope and plain"),
}
"""Tests that compare with the plain framework, as a path and an expression for ``pytest -k``."""


def run_on(stack: Stack, folder: Path, *arguments: str) -> str:
    """Run the stack's Python until it has succeeded, and return its output."""
    with subprocess.Popen(
        [stack.python(), *arguments],
        cwd=folder,
        env=os.environ | stack.variables() | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as process:
        try:
            output = process.communicate(timeout=TIMEOUT_S)[0]
        finally:
            process.terminate()  # after SIGKILL its children would live on
    assert process.returncode == 0, output
    return output


async def result_under_torchrun(stack: Stack, script: Path, folder: Path) -> str:
    async def compute() -> Digests:
        launcher = "-m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2"
        output = await asyncio.to_thread(run_on, stack, folder, *launcher.split(), str(script))
        (line,) = {one for one in output.splitlines() if one.startswith("result ")}
        return {"result": line.removeprefix("result ")}

    return (await kept(_reference_file(stack, script), compute))["result"]


def _reference_file(stack: Stack, script: Path) -> Path:
    builds = sorted(one.name for one in stack.prefix.glob("conda-meta/*.json"))
    return file_for("stack", repr(stack), *builds, script.read_text())


@pytest.mark.integration("oldest", "newest")
@pytest.mark.asyncio(loop_scope="module")
async def test_a_trainer_recovers_in_place_with_the_bits_of_torchrun(
    jobs: Jobs, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    stack = STACKS[request.node.callspec.params["stack_cluster"]]
    expected = await result_under_torchrun(stack, PROJECT / "tuning.py", tmp_path)
    spec = {"script": "python tuning.py", "in_place": True, "standby": False}
    killed = await jobs.run(spec, kill=True)
    assert str(killed.workers_at_kill[0]["pid"]) in killed.printed("ended in process "), (
        killed.lines
    )
    assert killed.printed("result ") == [expected, expected]
    assert killed.incidents[0]["steps_lost"] == 0


@pytest.mark.parametrize("suite", SUITES)
@pytest.mark.parametrize("stack", [OLDEST, NEWEST], ids=lambda one: one.name)
def test_a_frameworks_own_tests_pass(stack: Stack, suite: str, tmp_path: Path) -> None:
    path, chosen = SUITES[suite]
    options = ["-p", "no:cacheprovider", f"--basetemp={tmp_path}", "--strict-skips"]
    run_on(stack, ROOT, "-m", "pytest", path, "-k", chosen, *options)
