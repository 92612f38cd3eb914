"""Runs that torchrun finishes also finish under ``distroml-run``, with all of their output."""

import os
import signal

import pytest

from tests.launcher.launches import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_the_settings_for_another_cluster_only_reach_the_script(launch, tmp_path):
    (tmp_path / "credentials.json").write_text("damaged")
    env = {
        "DISTROML_CREDENTIALS_FILE": str(tmp_path / "credentials.json"),
        "DISTROML_CA_FILE": "gone.pem",
        "DISTROML_PROJECT": "Not a name",
    }
    run = launch("script.py", "say(os.environ['DISTROML_CA_FILE'])", env=env)
    run.exits(0)
    assert run.out == "gone.pem\n"


def test_a_torch_that_is_too_new_for_the_store_gets_its_own(launch):
    script = """
        import socket, struct
        if os.environ["TORCHELASTIC_USE_AGENT_STORE"] == "True":
            store = socket.create_connection((os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]))
            store.sendall(struct.pack("=BIB", 0, 0x3C85F7CE, 99))
            assert store.recv(1)
        say(f"done in attempt {attempt()}")
    """
    run = launch("script.py", script)
    run.exits(0)
    assert run.out == "done in attempt 1\n"
    assert "torch is too new" in run.story


@pytest.mark.parametrize("method", ["tcp://127.0.0.1:{}", "env://"], ids=["tcp", "env"])
def test_a_script_on_two_hosts_may_name_the_master_port_itself(launch, method, port, tmp_path):
    script = f"""
        import torch.distributed as dist
        if sys.argv[1] == "env://":
            os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="{port}")
        dist.init_process_group("gloo", init_method=sys.argv[1], rank=rank, world_size=2)
        dist.barrier()
        dist.destroy_process_group()
    """
    line = f"--nnodes 2 --no-standby --master-port {port} script.py {method.format(port)}"
    env = {"XDG_CACHE_HOME": str(tmp_path)}
    for run in [launch(f"--node-rank {rank} {line}", script, env=env) for rank in range(2)]:
        run.exits(0)


@pytest.mark.parametrize("method", ["tcp://127.0.0.1:{}", "env://"], ids=["tcp", "env"])
def test_a_script_may_name_the_host_of_c10d_itself(launch, method, port):
    """torchrun runs the first case only before torch 2.14."""
    script = """
        import datetime, torch.distributed as dist
        os.environ["MASTER_ADDR"] = "localhost"
        dist.init_process_group("gloo", sys.argv[1], datetime.timedelta(seconds=60), rank=rank, world_size=2)
        dist.barrier()
        dist.destroy_process_group()
    """
    line = f"--nproc_per_node 2 --no-standby --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:{port}"
    run = launch(f"{line} script.py {method.format(port)}", script)
    run.exits(0)
    assert "failed to bind" not in run.err


def test_a_recovery_in_place_does_not_overwrite_the_launchers_output(launch, tmp_path):
    script = """
        if rank: sys.exit()
        from distroml.runtime.script.inside.state.logs.keeper import Logs
        os.rename(sys.argv[1], "train.log")
        logs = Logs.of_this_process(rank)
        say("before")
        logs.pass_boundary()
        say("of another rank")
        say(list(logs.rewind()))
    """
    with (tmp_path / "log").open("wb") as log:  # a shell's > does not append either
        run = launch(
            f"--nproc-per-node 2 --in-place --no-standby script.py {log.name}", script, stdout=log
        )
    run.exits(0)
    assert (run.folder / "train.log").read_text() == "before\nof another rank\n[]\n"


def test_a_suspended_rank_is_named_and_may_continue(launch):
    run = launch("script.py", "say(os.getpid()); os.kill(os.getpid(), signal.SIGSTOP)")
    until(lambda: "is suspended" in run.err)
    assert f"kill -CONT {int(run.out)}" in run.err
    os.kill(int(run.out), signal.SIGCONT)
    run.exits(0)
