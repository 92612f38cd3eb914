"""Real ranks hang, and the launcher's last lines name the one at fault, however the run ends."""

import signal
import time

import pytest

from distroml.launcher.story.stalls import SIGNAL_STALL_S

pytestmark = pytest.mark.slow

LINE = "--max-restarts 0 --no-standby"
SCRIPT = """
    import datetime, torch, torch.distributed as dist
    def read_shard():
        say("stuck")
        os.read(os.pipe()[0], 1)
    class Data(torch.utils.data.Dataset):
        def __len__(self): return 9
        def __getitem__(self, index):
            if (how, rank, index) == ("loader", 1, 3): read_shard()
            return torch.ones(4)
    how, timeout_s = sys.argv[1:]
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    pair = dist.new_group([0, 1], timeout=datetime.timedelta(seconds=int(timeout_s)))
    workers = {"num_workers": 2, "multiprocessing_context": "fork"} if how == "loader" else {}
    for step, batch in enumerate(torch.utils.data.DataLoader(Data(), **workers)):
        is_odd = (rank, step) == (1, 3)
        if is_odd and how == "read": read_shard()
        if is_odd and how == "barrier": dist.barrier(pair)
        if rank < 2 and step == 3: dist.all_reduce(torch.ones(3), group=pair)
        model(batch).sum().backward()
        optimizer.step()
"""


@pytest.mark.integration
def test_a_timeout_in_a_subgroup_is_traced_to_the_rank_that_never_came(launch):
    run = launch(f"{LINE} --nproc-per-node 3 script.py read 5", SCRIPT)
    run.exits(1)
    assert "cause: rank 1 on host" in run.story
    assert "hangs in read_shard (script.py:" in run.story
    assert (
        "gave up waiting for rank 1 in all_reduce #1 of float[3] (group of ranks 0-1)" in run.story
    )


def test_ranks_that_time_out_in_different_collectives_are_both_named(launch):
    run = launch(f"{LINE} --nproc-per-node 2 script.py barrier 5", SCRIPT)
    run.exits(1)
    assert "the ranks are in different collectives" in run.story


def test_the_limit_shows_the_loader_worker_that_is_stuck(launch):
    run = launch(f"{LINE} --nproc-per-node 2 --hang-limit 20s script.py loader 600", SCRIPT)
    run.exits(1)
    assert "cause: rank 1 on host" in run.story
    assert "hangs on a DataLoader worker that is stuck in read_shard" in run.story


def test_a_signal_during_a_stall_is_passed_on_after_the_verdict(launch):
    run = launch(f"{LINE} --nproc-per-node 2 script.py read 600", SCRIPT)
    run.prints("stuck")
    time.sleep(SIGNAL_STALL_S + 5)
    run.process.send_signal(signal.SIGTERM)
    run.exits(1)
    assert "is normal, rank 1 on host" in run.story
    assert "hangs in read_shard" in run.story
