"""Ranks are killed while their sums are under way or kept in DDP's buckets, on CPUs and on the stand-in for GPUs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import msgspec
import pytest

from distroml.runtime.control.messages import Abort, Join, Rendezvous
from distroml.runtime.script.inside.log import NOT_IN_PLACE
from distroml.runtime.script.inside.restore.replay.recovery.holdings import OVER_GLOO
from distroml.runtime.training.communication.backends import nccl
from tests.runtime.script.inside.restore.replay.ranks import Forkserver, Ranks
from tests.standin import Fault, Host
from tests.warm.client import ROOT

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("script.py")
SLOW_STEPS = "recovery in place slows steps down"


class Job(Ranks):
    """Has two ranks on each host, and aborts a generation as an agent does, since NCCL notices no death."""

    def send(self, message: Rendezvous, /) -> None:
        assert nccl.PREFIX not in message.key, "nodes relay no keys of ranks that train"
        super().send(message)

    def _join(self, rank: int) -> Join:
        return msgspec.structs.replace(super()._join(rank), host=f"127.0.0.{1 + rank // 2}")

    def _is_over(self) -> bool:
        if any(seat.exit_code or seat.relay.broken for seat in self._seats):
            for seat in self._seats:
                seat.relay.take(Abort(generation=self.generation))
        return super()._is_over()

    def digest(self, *traps: tuple[int, str]) -> str:
        for trap in traps:
            self.trap(*trap)
        self.finish()
        (digest,) = {path.read_text() for path in self.folder.glob("result *")}
        return digest

    def assert_replaced(self, processes: int) -> None:
        assert (self.restarts, self.started - len(self._seats)) == (0, processes), self.log
        assert NOT_IN_PLACE not in self.log

    @property
    def copies(self) -> list[str]:
        return json.loads((self.folder / "copies 0").read_text())


Start = Callable[..., Job]
Calm = Callable[[str], str]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Forkserver]:
    with Forkserver(environ=Host(tmp_path_factory.mktemp("host"), 9).environ(ROOT)) as started:
        yield started


@pytest.fixture
def start(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    def start(features: str, size: int = 2) -> Job:
        folder = tmp_path_factory.mktemp("job")
        job = Job(server, folder, size, SCRIPT, *features.split())
        return jobs.enter_context(job)

    with ExitStack() as jobs:
        yield start


@pytest.fixture(scope="module")
def calm(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Calm:
    """Return the digest of an undisturbed run with torch's own DDP. It runs once for the same features."""

    @cache
    def digest(features: str) -> str:
        folder = tmp_path_factory.mktemp("calm")
        with Job(server, folder, 2, SCRIPT, *features.split(), in_place=False) as job:
            return job.digest()

    return digest


COPIES = {
    "cpu": [],
    "no_sync unused": [],
    "reentrant": [],
    "grad inference": [],
    "zero": [],
    "twice": ["cpu"],
    "views": ["cpu"],
    "device": [],
    "device no_sync unused nondeterministic": [],
    "device twice": ["standin"],
    "device views": ["standin"],
    "device views full": ["cpu"],
    "device subgroup": ["cpu"],
}
"""By a script's features, the devices on which its sums take memory beside DDP's."""


@pytest.mark.integration("cpu")
@pytest.mark.parametrize("features", COPIES)
def test_kept_sums_give_a_new_process_the_bits_of_plain_ddp(
    start: Start, calm: Calm, features: str
) -> None:
    job = start(features)
    traps = (1, "top 1"), (0, "gradients 2"), (1, "after gradients 3"), (0, "end of 4")
    assert job.digest(*traps) == calm(features)
    job.assert_replaced(len(traps))
    assert job.copies == COPIES[features]
    assert (SLOW_STEPS in job.log) == ("device" in features and job.copies == ["cpu"])


def test_a_compiled_script_recovers_on_the_cpu_of_a_host_with_gpus(
    start: Start, calm: Calm
) -> None:
    job = start("compiled")
    assert job.digest((1, "gradients 3")) == calm("compiled")
    job.assert_replaced(1)


def test_the_first_gradient_shows_state_that_was_not_carried(start: Start, calm: Calm) -> None:
    job = start("hidden")
    assert job.digest((1, "gradients 3")) == calm("hidden")
    assert "sends other values in the start of a backward pass" in job.log


@pytest.mark.integration
def test_garbage_of_an_aborted_sum_reaches_no_update(start: Start, calm: Calm) -> None:
    job = start("device")
    traps = (1, "launch 1"), (0, "launched 3")
    assert job.digest(*traps) == calm("device")
    job.assert_replaced(len(traps))


def test_zeros_from_a_rank_whose_link_has_failed_reach_no_update(start: Start, calm: Calm) -> None:
    job = start("device link_fails")
    assert job.digest() == calm("device")
    job.assert_replaced(0)
    assert job.generation == 2


@pytest.mark.parametrize("fault", ["death-in-init", "death-at-first-message", "send-raises"])
def test_survivors_outlast_a_failure_while_gpus_connect(
    start: Start, calm: Calm, fault: Fault
) -> None:
    job = start(f"device fault-{fault}")
    assert job.digest() == calm("device")
    job.assert_replaced(int("death" in fault))
    assert job.generation == 2


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_gpus_on_two_hosts_add_as_cpus_do(start: Start, dtype: str) -> None:
    job = start(f"device batches {dtype}", 4)
    expected = start(dtype, 4).digest()
    assert job.digest((2, "hierarchical 2"), (0, "after gradients 4")) == expected
    job.assert_replaced(2)
    assert start(f"device {dtype}", 3).digest() == start(dtype, 3).digest()


def test_gpus_that_are_not_all_connected_add_and_recover_as_cpus_do(start: Start) -> None:
    job = start("device bf16 as_if_large", 9)
    assert job.digest((4, "hierarchical 2"), (8, "launched 4")) == start("bf16", 9).digest()
    job.assert_replaced(2)
    assert OVER_GLOO not in job.log


@pytest.mark.parametrize("features", ["falls_back", "falls_back device"])
def test_one_rank_falls_back_while_sums_are_in_the_buckets(
    start: Start, calm: Calm, features: str
) -> None:
    job = start(features)
    assert job.digest() == calm(features)
    assert (job.generation, NOT_IN_PLACE in job.log) == (1, True)
