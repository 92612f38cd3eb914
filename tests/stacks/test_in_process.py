"""The tests of code that differs by the version of torch or Python also pass under each stack's interpreter."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.stacks.environments import ROOT, STACKS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TESTS = (
    "script/inside/restore/replay/collectives/test_group.py",
    "script/worker/processes/test_standby.py::test_a_watched_function_of_os_does_not_become_a_method",
    "datasets/reading/test_dataset.py::test_a_transform_gives_the_same_on_any_rank_in_any_process_and_by_index",
    "training/communication/backends/test_shared_memory.py",
    "training/communication/test_device.py",
    "training/loop/test_lr_scheduling.py",
    "training/state/test_serialization.py::test_a_state_goes_on_as_if_nothing_had_been",
    "training/state/values/test_native.py",
    "training/strategies/mesh/pipeline/test_backward.py",
    "training/strategies/mesh/pipeline/test_schedules.py",
    "training/strategies/sharding/test_adapters.py::test_a_part_is_never_taken_for_the_whole",
)


@pytest.mark.parametrize("name", STACKS)
def test_what_depends_on_versions(name: str) -> None:
    stack, tests = STACKS[name], [f"tests/runtime/{one}" for one in TESTS]
    done = subprocess.run(
        [stack.python(), "-m", "pytest", "--quiet", "--tb=short", "-p", "no:cacheprovider", *tests],
        cwd=ROOT,
        env=os.environ | stack.variables(),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
