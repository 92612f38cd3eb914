"""Launches and device memory of the sharded strategies at the shapes of Llama 2, beside FSDP2 counted in the same way."""

import pytest

from tests.runtime.training.strategies.fsdp.dry_run import MODELS, Job, fsdp2, lean, ours

pytestmark = pytest.mark.slow

JOBS = {
    "7B-one-host": Job("7B", 8),
    "7B": Job("7B", 16),
    "7B-bf16": Job("7B", 16, "bf16"),
    "7B-bf16-accumulating": Job("7B", 16, "bf16", accumulate=2),
    "7B-hsdp": Job("7B", 16, "bf16", replicas=2),
    "70B": Job("70B", 64),
    "70B-bf16-accumulating": Job("70B", 64, "bf16", accumulate=2),
}
MAX_MEMORY_RATIO = 1.15


def assert_suits_nccl(costs):
    assert costs.launches > 0
    assert costs.unaligned_messages == 0
    assert costs.host_bytes < 2**20, "only flags and the numbers of units go through the host"


@pytest.mark.integration("70B-bf16-accumulating")
@pytest.mark.parametrize("name", JOBS)
def test_fast_sums_cost_about_what_fsdp2_does(name):
    job = JOBS[name]
    costs, peer = ours(job, **lean(job)), fsdp2(job)
    assert_suits_nccl(costs)
    assert costs.launches <= 2 * peer.launches
    assert costs.host_exchanges <= peer.launches
    assert costs.peak_bytes <= MAX_MEMORY_RATIO * peer.peak_bytes


@pytest.mark.integration("7B-one-host-2")
@pytest.mark.parametrize(
    ("name", "ratio"), [("7B-one-host", 2), ("7B", 3), ("7B-bf16", 3), ("7B-hsdp", 3)]
)
def test_ordered_sums_cost_launches_but_no_memory(name, ratio):
    job = JOBS[name]
    costs, peer = ours(job, param_dtype=lean(job)["param_dtype"]), fsdp2(job)
    assert_suits_nccl(costs)
    assert costs.launches <= ratio * peer.launches
    assert costs.peak_bytes <= MAX_MEMORY_RATIO * peer.peak_bytes


def test_autocast_adds_less_than_a_layer():
    layer_bytes = 4 * 6.5e9 / MODELS["7B"][0]
    assert ours(JOBS["7B-bf16"]).peak_bytes < ours(JOBS["7B"]).peak_bytes + layer_bytes


@pytest.mark.parametrize(("name", "reduction"), [("7B-one-host", "deterministic"), ("7B", "fast")])
def test_zero_takes_at_most_twice_the_launches_of_fsdp2(name, reduction):
    costs = ours(JOBS[name], strategy="zero", reduction=reduction, copies=2)
    assert_suits_nccl(costs)
    assert costs.launches <= 2 * fsdp2(JOBS[name]).launches
