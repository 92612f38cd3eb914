"""Under ``distroml-run`` the script's own timeouts end a hang in every mode, and nothing else."""

import os
import signal

import pytest

from distroml.common.host.process_tree import descendants_of
from tests.launcher.launches import until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = pytest.mark.slow

LINE = "--nproc-per-node 2 --max-restarts 1 --no-standby"
TIMED_OUT = "Timed out waiting 5000ms"
COMMON = """
    import datetime, torch, distroml
    import torch.distributed as dist
    from distroml.runtime.script.inside import controller
    SHORT, LONG = datetime.timedelta(seconds=5), datetime.timedelta(hours=1)
    def at(place):
        for mishap in sys.argv[1:]:
            what, where = mishap.split("@")
            if where == place and rank == 1 and not os.path.exists(mishap):
                Path(mishap).touch()
                if what == "dies": os.kill(os.getpid(), signal.SIGKILL)
                time.sleep(7 if what == "lingers" else 3600)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    def meet(timeout):
        Path(f"came {rank} {attempt()}").touch()
        if not os.path.exists("dies@3"):
            wait_for(f"came {1 - rank} {attempt()}")
        at("start")
        dist.init_process_group("gloo", timeout=timeout)
"""
IN_PLACE = f"""{COMMON}
    how = os.environ["HOW"]
    meet(SHORT if how == "world" else LONG)
    group = dist.new_group(timeout=SHORT) if how == "subgroup" else None
    if how == "changed":
        dist.distributed_c10d._set_pg_timeout(SHORT)
    if attempt():
        at("setup")
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    state = controller.Inventory(models=[wrapped], optimizers=[optimizer])
    point = controller.recovery.resume_point()
    for step in range(point.step if point else 0, 6):
        controller.recovery.step_boundary(step, state, None)
        at(str(step))
        if how == "call":
            dist.monitored_barrier(timeout=SHORT)
        dist.barrier(group)
        optimizer.zero_grad()
        wrapped(torch.ones(2, 4)).sum().backward()
        optimizer.step()
    controller.recovery.end_of_training()
    at("end")
    say(f"done in attempt {{attempt()}}")
"""
STEPS = f"""{COMMON}
    meet(SHORT)
    at("setup")
    for step in distroml.steps(6, every=1, model=model, optimizer=optimizer):
        dist.barrier()
        at(str(step))
    say(f"done in attempt {{attempt()}}")
"""


@pytest.mark.integration("world-3")
@pytest.mark.parametrize(
    ("how", "place"),
    [("world", "3"), ("world", "start"), ("subgroup", "3"), ("changed", "3"), ("call", "3")],
)
def test_a_hang_restarts_all_ranks_that_recover_in_place(launch, how, place):
    run = launch(f"{LINE} --in-place script.py hangs@{place}", IN_PLACE, env={"HOW": how})
    run.exits(0)
    assert run.out.count("done in attempt 1") == 2
    assert TIMED_OUT in run.err


def test_neither_a_slow_replacement_nor_work_after_the_training_is_a_hang(launch):
    mishaps = "dies@3 lingers@setup lingers@end"
    run = launch(f"{LINE} --in-place script.py {mishaps}", IN_PLACE, env={"HOW": "world"})
    run.exits(0)
    assert sorted(run.out.splitlines()) == ["done in attempt 0", "done in attempt 1"]


def test_a_timeout_that_a_silent_host_explains_costs_no_survivor(launch, port, tmp_path):
    script = IN_PLACE.replace("seconds=5", "seconds=15").replace("dies@3", "script.py")
    env = {"HOW": "changed", "XDG_CACHE_HOME": str(tmp_path)}

    def start(rank, mishap=""):
        line = f"--nnodes 2 --node-rank {rank} --master-port {port} --no-standby --in-place"
        return launch(
            f"{line} script.py", script.replace("sys.argv[1:]", repr(mishap.split())), env=env
        )

    first, second = start(0), start(1, "hangs@3")
    until((second.folder / "hangs@3").exists)
    for pid in (second.process.pid, *descendants_of(second.process.pid)):
        os.kill(pid, signal.SIGSTOP)
    until(lambda: "recovering from" in first.err)
    kill_tree(second.process.pid)
    start(1).exits(0)
    first.exits(0)
    assert "done in attempt 0" in first.out


@pytest.mark.parametrize("place", ["3", "setup"])
def test_a_hang_before_a_snapshot_restarts_all_ranks(launch, place):
    run = launch(f"{LINE} script.py hangs@{place}", STEPS)
    run.exits(0)
    assert run.out.count("done in attempt 1") == 2
    assert TIMED_OUT in run.err
    assert ("the state of step 3 comes from memory" in run.out + run.err) == (place == "3")


def test_a_wait_that_only_a_snapshot_causes_fails_nothing(launch):
    run = launch(f"{LINE} script.py lingers@5", STEPS)
    run.exits(0)
    assert run.out.count("done in attempt 0") == 2
