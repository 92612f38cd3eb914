"""Real ranks pause for longer than a wait of all may last. Without any option, only such a wait is ended."""

import pytest

from tests.launcher.launches import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAUSE_S, WAIT_S = 90, 400
SCRIPT = f"""
    import torch, torch.distributed as dist
    how = sys.argv[1]
    dist.init_process_group("gloo")
    groups = [dist.new_group([0, 1]) for _ in range(2)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def slowly(work):
        ends_s = time.monotonic() + {PAUSE_S}
        while time.monotonic() < ends_s:
            work()
            time.sleep(0.2)

    def slow_compiler(graph, inputs):
        subprocess.Popen(["sleep", "{PAUSE_S}"]).wait()
        return graph

    for step in range(6):
        if step == 3 and how == "circle" and not attempt():
            dist.barrier(groups[rank])
        if step == 3 and how == "all-evaluate":
            for _ in range({PAUSE_S} // 3):  # each look finds both ranks at the same line
                time.sleep(3 * rank)
                dist.barrier()
        if (step, rank) == (3, 0):
            if how == "evaluates":
                slowly(lambda: model.module(torch.ones(4)))
            if how == "saves":
                slowly(lambda: torch.save(model.state_dict(), "model.pt"))
            if how == "compiles":
                torch.compile(lambda x: x + 1, backend=slow_compiler)(torch.ones(1))
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    say(f"start {{attempt()}} has finished")
    dist.destroy_process_group()
"""


def finished(run):
    until(lambda: run.process.poll() is not None, WAIT_S)
    run.exits(0)
    return run.out.splitlines()


def test_long_evaluations_saves_and_compilations_are_never_ended(launch):
    ways = ("evaluates", "all-evaluate", "saves", "compiles")
    runs = [launch(f"--no-standby --nproc-per-node 2 script.py {how}", SCRIPT) for how in ways]
    for run in runs:
        assert finished(run) == ["start 0 has finished"] * 2, run.err
        assert "no step since step 3" in run.story


def test_ranks_that_wait_for_each_other_restart_long_before_the_timeout_of_gloo(launch):
    run = launch("--nproc-per-node 2 script.py circle", SCRIPT)
    assert finished(run) == ["start 1 has finished"] * 2, run.err
    assert "the ranks wait for each other" in run.story
