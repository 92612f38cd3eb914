"""A job's own hang limit takes the place of the nodes' floor and ceiling."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.errors import InvalidSpec
from distroml.model.reports import StepTiming
from distroml.runtime.coordinator.monitoring.hangs.deadlines import SIGN_LAG_S
from distroml.spec import convert_spec
from tests.runtime.coordinator.scenes import Scene, failure

QUICK = StepTiming(
    step_s=0.1, data_s=0.0, compute_s=0.1, communication_s=0.0, idle_s=0.0, slowest_s=0.1
)


@pytest.mark.parametrize("limit_s", [3, 7200])
@pytest.mark.parametrize("seen", [{}, {"timing": QUICK}, {"timing": QUICK, "evaluating": True}])
@pytest.mark.parametrize("script", ["python train.py", None])
def test_hang_limit_applies_to_first_and_later_steps_and_evaluations(
    script: str | None, seen: dict[str, Any], limit_s: float
) -> None:
    scene = Scene("a").running("a", "a", script=script, hang_limit_s=limit_s)
    scene.train(step=11, program_pid=7 if script else None, **seen)
    scene.turn()
    assert scene.turn(after_s=limit_s - 0.1) == []
    failed = failure(scene, after_s=0.2 + (SIGN_LAG_S if script else 0.0))
    assert failed.reason.endswith(f"; the job's hang_limit_s is {limit_s}")


def test_a_script_that_seems_busy_now_and_then_does_not_put_its_limit_off() -> None:
    scene = Scene("a").running("a", "a", script="python train.py", hang_limit_s=10)
    scene.train(step=11, program_pid=7, timing=QUICK)
    scene.turn()
    for second in range(10):
        scene.change(0, evaluating=second % 2 == 0)
        assert scene.turn(after_s=1) == []
    assert failure(scene, after_s=SIGN_LAG_S + 0.1).reason.endswith("hang_limit_s is 10")


def test_a_stopped_process_is_replaced_as_ever_and_the_limit_is_not_blamed() -> None:
    scene = Scene("a").running("a", hang_limit_s=7200)
    scene.change(0, stopped_s=2.0)
    assert failure(scene).reason.endswith("has been stopped for 2.0 s")


@pytest.mark.parametrize("limit_s", [0, -1, float("nan"), float("inf"), 8 * 86_400, "long"])
def test_a_limit_that_makes_no_sense_is_refused(limit_s: object) -> None:
    with pytest.raises(InvalidSpec, match="hang_limit_s"):
        convert_spec({"hang_limit_s": limit_s})
