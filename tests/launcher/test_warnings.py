"""The terminal warns once of what snapshots do not protect, of a slow rank and of a NaN, however short the run is."""

import re

import pytest

from tests.launcher.launches import until

pytestmark = pytest.mark.integration

REPORTS = """
    from distroml.model.layout.obstacles import Obstacle
    from distroml.runtime.script.inside import log

    log.rank().begins_loop()
    for step in range(3):
        log.at_risk("one", Obstacle(f"it has lost {step + attempt()} things", "find them"))
        log.at_risk("one", None)
        log.rank().snapshot_taken(1, 9 + 20 * step, is_estimate=False)
    if rank == 1:
        log.at_risk("other", Obstacle("it zips"))
        if attempt() == 0:
            os.kill(os.getpid(), signal.SIGKILL)
"""


def test_each_reason_is_said_once_for_all_steps_ranks_and_restarts(launch):
    run = launch("--nproc-per-node 2 --max-restarts 1 --no-standby script.py", REPORTS)
    run.exits(0)
    for words in (
        "distroml-run: this script takes no snapshots in memory: it has lost",
        "things; find them\n",
        "distroml-run: this script takes no snapshots in memory: it zips\n",
        "distroml-run: a restart would read its data again for about",
    ):
        assert run.err.count(words) == 1, run.err
    assert "about 9 s" not in run.err


SLOW_THEN_NAN = """
    import torch, torch.distributed as dist

    dist.init_process_group("gloo")
    layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters())
    step, is_last = 0, torch.zeros(1)
    while not is_last:
        step += 1
        time.sleep(0.25 * (rank == 1))
        is_last += os.path.exists("end")
        dist.all_reduce(is_last)
        optimizer.zero_grad()
        model(torch.randn(8, 4) / (not is_last or rank == 1)).square().mean().backward()
        optimizer.step()
    say(f"step {step}")
    dist.destroy_process_group()
"""


def test_a_slow_rank_and_a_nan_in_the_last_step_are_named_and_end_nothing(launch):
    run = launch("--nproc-per-node 2 --no-standby script.py", SLOW_THEN_NAN)
    until(lambda: re.search(r"warning: rank 1 on host \S+ keeps the others waiting", run.err))
    (run.folder / "end").touch()
    run.exits(0)
    assert f"warning: the loss became NaN at {run.out.splitlines()[0]} on rank 0 on host" in run.err


WITHOUT_RANK = """
    import torch, distroml

    del os.environ["RANK"]
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in distroml.batches(range(3)):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
"""


def test_a_marked_loop_without_its_rank_trains_unprotected(launch):
    run = launch("--no-standby script.py", WITHOUT_RANK)
    run.exits(0)
    assert "takes no snapshots in memory: its environment has no RANK" in run.err
