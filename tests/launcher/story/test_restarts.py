"""Real scripts restart only if that can help, and the summary says what a restart has cost and changed."""

import pytest

pytestmark = pytest.mark.slow

ONE, TWO = "--no-standby script.py", "--no-standby --nproc-per-node 2 script.py"
TRAINING = """
    import datetime, torch, torch.distributed as dist
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    def step():
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    def meet():
        step()
        dist.init_process_group("gloo")
        dist.barrier()
        return dist.new_group(timeout=datetime.timedelta(seconds=4))
    say("started")
"""


@pytest.mark.integration
def test_a_mismatch_of_collectives_is_not_restarted(launch):
    script = f"""{TRAINING}
    group = meet()
    if rank == 0:
        dist.broadcast(torch.ones(3), 0, group)
    dist.barrier(group)
    """
    run = launch(TWO, script)
    run.exits(1)
    assert run.out.count("started") == 2
    assert "No restart follows: the ranks have entered different collectives" in run.story


def test_the_same_timeout_ends_the_run(launch):
    script = f"""{TRAINING}
    group = meet()
    if rank == 0:
        time.sleep(600)
    dist.barrier(group)
    """
    run = launch(TWO, script)
    run.exits(1)
    assert run.out.count("started") == 4
    assert "No restart follows: the start before failed in the same way" in run.story


def test_a_killed_loader_worker_restarts_the_ranks_and_a_skip_is_told(launch):
    script = f"""{TRAINING}
    if attempt():
        optimizer.load_state_dict(torch.load("last.pt"))
    else:
        step()
        torch.save(optimizer.state_dict(), "last.pt")
        die = lambda batch: os.kill(os.getpid(), signal.SIGKILL)
        list(torch.utils.data.DataLoader([1], num_workers=1, collate_fn=die, multiprocessing_context="fork"))
    step()
    """
    run = launch(ONE, script)
    run.exits(0)
    assert "a DataLoader worker of rank 0" in run.story
    assert "may have skipped what follows that save" in run.story


@pytest.mark.parametrize("how", ["SIGKILL", "SIGABRT"])
def test_a_rank_that_dies_at_its_exit_repeats_nothing_and_has_no_echoes(launch, how):
    script = f"""
        import atexit, resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if rank == 1:
            atexit.register(os.kill, os.getpid(), signal.{how})
        say("finished")
    """
    run = launch(TWO, script)
    run.exits(1)
    assert run.out.count("finished") == 2
    assert "it had reached the end of the script" in run.story
    assert "echoes" not in run.story


def test_a_script_has_not_ended_while_its_thread_works(launch):
    script = """
        import threading
        def work():
            threading.main_thread().join()
            attempt() or os.kill(os.getpid(), signal.SIGKILL)
        threading.Thread(target=work).start()
    """
    launch(ONE, script).exits(0)


def test_the_summary_names_only_the_files_that_got_their_lines_twice(launch):
    script = """
        Path("rewritten.csv").write_text("header")
        for name in ("predictions.csv", "rewritten.csv"):
            with open(name, "a") as file:
                file.write("line")
        attempt() or os.kill(os.getpid(), signal.SIGKILL)
    """
    run = launch(ONE, script)
    run.exits(0)
    assert "appended to predictions.csv again" in run.story
