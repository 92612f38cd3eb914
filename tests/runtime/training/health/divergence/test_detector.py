"""Which losses are spikes, and what a run does about one."""

import math
import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.common import step_ranges
from distroml.errors import InvalidSpec
from distroml.model.jobs.health import Remedy
from distroml.runtime.training.health.divergence.detector import History, spike_in
from distroml.runtime.training.health.divergence.responses import Past, Spike, respond
from distroml.spec.health import Health
from tests.runtime.training.strategies.harness import job

SKIP, ROLLBACK = Health(on_divergence="skip"), Health(on_divergence="rollback")
CALM = {
    "falling": lambda draw, step: 2 + 8 * math.exp(-step / 300) + draw.gauss(0, 0.1),
    "collapsing": lambda draw, step: 1e6 * 0.9**step * draw.uniform(0.5, 1.5),
    "heavy tails": lambda draw, step: draw.expovariate(1),
    "converged": lambda draw, step: 2.3 * math.exp(-step / 50) + 1e-3 * draw.lognormvariate(0, 1),
    "around zero": lambda draw, step: draw.gauss(0, 1),
    "negative": lambda draw, step: -step / 10 + draw.gauss(0, 0.5),
    "rising": lambda draw, step: 1 + step / 100,
    "constant": lambda draw, step: 0.0,
    "in turns": lambda draw, step: (5 if step % 7 == 0 else 1) + draw.gauss(0, 0.05),
    "wild beginning": lambda draw, step: 10 ** draw.uniform(0, 6) if step < 12 else 1.0,
}


def trained(losses, rule=SKIP):
    """The history after skipping all spikes, and their steps."""
    history, spikes = History(), []
    for step, loss in enumerate(losses, start=1):
        if spike_in(history, loss, 32, rule):
            spikes.append(step)
        else:
            history = history.after(loss, 32, rule)
    return history, spikes


def curve(name, steps=300, seed=0):
    draw = random.Random(seed)
    return [CALM[name](draw, step) for step in range(steps)]


@pytest.mark.parametrize("name", CALM)
def test_an_ordinary_curve_has_none(name):
    assert [trained(curve(name, 600, seed))[1] for seed in range(3)] == [[]] * 3


@pytest.mark.parametrize("scale", [2.0**-30, 1, 2.0**30])
def test_spikes_are_found_at_any_scale_and_hide_no_later_one(scale):
    losses = curve("falling")
    losses[24], losses[199], losses[200], losses[202] = 30, 1e30, math.nan, 9
    assert trained(scale * one for one in losses)[1] == [25, 200, 201, 203]


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_what_is_not_finite_counts_from_the_first_step(loss):
    assert trained([loss, 1.0], Health(spike_factor=None))[1] == [1]


def test_a_loss_that_grows_step_by_step_does_not_raise_its_own_limit():
    losses = curve("falling", 200)
    losses += [losses[-1] * 1.1**step for step in range(30)]
    assert 200 < trained(losses)[1][0] < 210


def test_a_short_batch_may_be_noisier():
    history, _ = trained(curve("around zero"))
    assert spike_in(history, 25, 32, SKIP)
    assert not spike_in(history, 25, 1, SKIP)


def test_each_option_moves_the_limit():
    history, _ = trained(curve("falling"))
    assert spike_in(history, 9, 32, SKIP)
    for options in ({"spike_factor": 50}, {"spike_factor": None}, {"spike_min_rise": 10}):
        assert not spike_in(history, 9, 32, Health(**options))
    collapsed, _ = trained(curve("collapsing"))
    assert not spike_in(collapsed, 100, 32, SKIP)
    assert spike_in(collapsed, 100, 32, Health(spike_min_rise=1))
    assert len(trained(curve("falling"), Health(spike_window=30))[0].losses) == 30


def test_a_checkpoint_keeps_the_history_exactly():
    history, _ = trained(curve("converged"))
    assert msgspec.json.decode(msgspec.json.encode(history), type=History) == history


def run_of(rule, is_spike, steps=5000):
    """The skips and the last response of a run; ``is_spike`` is given the step and how many were trained."""
    past, step = Past(), 1
    while step <= steps:
        done = step - 1 - step_ranges.count(step_ranges.until(past.skips, step - 1))
        if not step_ranges.range_of(past.skips, step) and is_spike(step, done):
            response = respond(Spike(step, "a spike"), past, rule)
            if response.remedy is Remedy.STOP:
                return past.skips, response
            skips = step_ranges.merged(past.skips, response.skips)
            past = Past(skips, skips, (*past.rollbacks, step)[-8:])
            step = response.trusted_step if response.remedy is Remedy.ROLL_BACK else step
        step += 1
    return past.skips, None


def test_weights_that_diverge_whatever_the_data_end_the_run():
    skips, response = run_of(SKIP, lambda step, done: done == 500)
    assert skips == ((501, 510),)
    assert "keeps diverging: it has just skipped steps 501 to 510" in response.reason
    skips, response = run_of(ROLLBACK, lambda step, done: done == 500)
    assert skips == ((491, 553),)
    assert "rolled back from steps 501, 522, 543 (health.max_rollbacks)" in response.reason


def test_rare_spikes_end_no_run_until_the_list_is_full():
    assert run_of(SKIP, lambda step, done: step % 20 == 0, 1000)[1] is None
    assert run_of(ROLLBACK, lambda step, done: step % 150 == 0, 3000)[1] is None
    full = step_ranges.merged(range(50, 50_001, 50))
    assert "in 1000 places" in respond(Spike(60_000, ""), Past(full, full), SKIP).reason


def test_a_rollback_undoes_trained_steps_of_its_own_job():
    again = respond(Spike(62, ""), Past(((40, 60),)), ROLLBACK)
    assert (again.skips, again.trusted_step) == (((31, 72),), 30)
    early = respond(Spike(103, ""), Past(began_step=100), ROLLBACK)
    assert (early.skips, early.trusted_step) == (((101, 113),), 100)


@pytest.mark.integration
@given(st.sets(st.integers(1, 40)), st.integers(1, 45), st.integers(0, 20))
def test_counting_back_passes_over_skipped_steps(skipped, step, others):
    earlier = [step, *(one for one in range(step - 1, 0, -1) if one not in skipped)]
    begin = step_ranges.back_from(step_ranges.merged(skipped), step, others)
    assert begin == (earlier[others] if others < len(earlier) else 1)


@pytest.mark.parametrize(
    ("health", "told"),
    [
        ({"on_divergence": "roll_back"}, "one of: stop, skip, rollback"),
        ({"spike_factor": 9}, "unless health.on_divergence is stop or skip or"),
        ({"on_divergence": "skip", "max_rollbacks": 1}, "is rollback"),
        ({"on_divergence": "skip", "spike_window": 5}, "spike_window"),
        ({"on_divergence": "skip", "spike_factor": math.nan}, "spike_factor"),
    ],
)
def test_an_option_that_cannot_act_is_refused(health, told):
    with pytest.raises(InvalidSpec, match=told):
        job(health=health)
