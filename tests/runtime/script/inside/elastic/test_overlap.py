"""Between hosts, the CPU's gradients are exchanged during the backward pass, with the bits of an exchange after it."""

from __future__ import annotations

import json

import pytest

from tests.runtime.script.inside.elastic.conftest import Start, Undisturbed
from tests.runtime.script.inside.elastic.test_devices import IRREGULAR, OPTIONS, SCRIPTS

APART = f"{SCRIPTS}:apart"
pytestmark = pytest.mark.slow


@pytest.mark.integration
def test_a_layer_is_summed_while_backward_is_in_the_next(undisturbed: Undisturbed) -> None:
    assert undisturbed(2, f"{SCRIPTS}:overlapping") == [[0, 3, 3]] * 2


@pytest.mark.integration("replicated")
@pytest.mark.parametrize("kind", OPTIONS)
def test_wrong_expectations_and_kills_change_no_bit(
    start: Start, undisturbed: Undisturbed, kind: str
) -> None:
    options = json.dumps(OPTIONS[kind])
    job = start(3, APART, options)
    job.trap(1, "within 5")
    assert job.finish() == undisturbed(3, IRREGULAR, options)
    assert (job.resumed[-1][0], job.started) == (5, 4)


def test_an_error_is_reported_while_sums_are_under_way(
    start: Start, undisturbed: Undisturbed
) -> None:
    options = json.dumps(OPTIONS["zero"])
    job = start(3, APART, options)
    job.trap(1, "error 5")
    assert job.live_a_generation() == [{}, {"error": "OutOfMemoryError: no room"}, {}]
    assert job.finish() == undisturbed(3, IRREGULAR, options)


@pytest.mark.parametrize("on_gpus", [False, True])
def test_the_fast_sum_of_two_ranks_equals_the_ordered_one(
    start: Start, undisturbed: Undisturbed, on_gpus: bool
) -> None:
    job = start(2, IRREGULAR, json.dumps({"reduction": "fast"}), on_gpus=on_gpus)
    job.trap(1, "within 3")
    assert job.finish() == undisturbed(2, IRREGULAR)
