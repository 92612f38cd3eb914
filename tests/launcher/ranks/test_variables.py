"""Ranks get their role, their store and their error file as under the installed torchrun."""

import json

import pytest

from tests.launcher.launches import OURS, TORCHRUN

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("by", [OURS, TORCHRUN])]


@pytest.mark.parametrize("address", ["127.0.0.1", "[::1]"])
def test_each_host_has_its_own_role(launch, by, address, port, tmp_path):
    script = "say('{RANK}: {ROLE_NAME} {ROLE_RANK} of {ROLE_WORLD_SIZE}'.format_map(os.environ))"
    line = f"--nnodes 3 --master_addr {address} --master_port {port} --tee 3 script.py"
    env = {"XDG_CACHE_HOME": str(tmp_path)}
    runs = [
        launch(f"--node_rank {rank} --role {role}: {line}", script, by=by, env=env)
        for rank, role in enumerate("aba")
    ]
    for run in runs:
        run.exits(0)
    printed = [run.out.strip() for run in runs]
    assert printed == ["[a:0]:0: a: 0 of 2", "[b:0]:1: b: 0 of 1", "[a:0]:2: a: 1 of 2"]


def test_a_script_may_name_the_port_of_c10d_itself(launch, by, port):
    script = """
        import datetime, torch.distributed as dist
        os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=sys.argv[1])
        dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=60))
        say("{TORCHELASTIC_USE_AGENT_STORE} {MASTER_ADDR}:{MASTER_PORT}".format_map(os.environ))
        dist.destroy_process_group()
    """
    line = f"--nproc_per_node 2 --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:{port}"
    run = launch(f"{line} script.py {port}", script, by=by)
    run.exits(0)
    assert run.out == f"True localhost:{port}\n" * 2
    assert "failed to bind" not in run.err


def test_a_recorded_error_reaches_the_launchers_error_file(launch, by, tmp_path):
    script = """
        from torch.distributed.elastic.multiprocessing.errors import record
        @record
        def main():
            raise ValueError(f"a bad batch\\nin attempt {attempt()}")
        main()
    """
    env = {"TORCHELASTIC_ERROR_FILE": str(tmp_path / "error.json")}
    run = launch("--max-restarts 1 --log-dir logs script.py", script, by=by, env=env)
    run.exits(1)
    (own,) = run.folder.glob("logs/*/attempt_1/0/error.json")
    recorded, passed_on = (
        json.loads(path.read_text())["message"] for path in (own, tmp_path / "error.json")
    )
    assert passed_on["message"] == recorded["message"] == "ValueError: a bad batch\nin attempt 1"
    assert passed_on["extraInfo"]["py_callstack"] == recorded["extraInfo"]["py_callstack"]
    assert passed_on["errorCode"] == 1
