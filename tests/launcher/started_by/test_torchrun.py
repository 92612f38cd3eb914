"""``DISTROML_TORCHRUN=1`` makes torchrun, and the tools that call it, start ``distroml-run``."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.launcher.started_by.torchrun.hook import is_torchrun
from tests.launcher.launches import TIMEOUT_S, TORCHRUN, until

ON = {"DISTROML_TORCHRUN": "1"}
OURS = "distroml-run: dashboard at"
DIES_ONCE = """
if attempt() == 0 and rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(3600 * (attempt() == 0))
say(f"rank {rank} of {os.environ['WORLD_SIZE']} has {sys.argv[1:]} and {os.environ.get('DISTROML_TORCHRUN')}")
"""
ACCELERATED = """
    import hashlib, torch
    from accelerate import Accelerator

    accelerator = Accelerator()
    torch.manual_seed(0)
    model, data = torch.nn.Linear(4, 1), torch.utils.data.DataLoader(torch.randn(160, 4), 4)
    model, optimizer, data = accelerator.prepare(model, torch.optim.Adam(model.parameters()), data)
    for step, batch in enumerate(data):
        if step == 9 and rank == 1 and attempt() == 0 and "kill" in sys.argv:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
    say(f"{accelerator.num_processes} {[weights.tolist() for weights in model.parameters()]}")
    accelerator.end_training()
"""


@pytest.mark.parametrize(
    ("argv", "whole", "expected"),
    [
        ("/env/bin/torchrun a.py", "python /env/bin/torchrun a.py", True),
        ("-m a.py", "python -u -m torch.distributed.run a.py", True),
        ("-m a.py", "python -umtorch.distributed.run a.py", True),
        ("-m -m torch.distributed.run", "python -m pdb -m torch.distributed.run", False),
        ("a.py torchrun", "python a.py torchrun", False),
        ("-c", "python -c torchrun", False),
    ],
)
def test_only_torchrun_itself_is_replaced_at_its_start(argv, whole, expected):
    assert is_torchrun(argv.split(), whole.split()) == expected


@pytest.mark.parametrize(("value", "loaded"), [("", "[]"), ("0", "[]"), ("1", "['_distroml_torchrun']")])  # fmt: skip
def test_other_programs_load_nothing_of_the_package(value, loaded):
    code = "import sys; print([name for name in sys.modules if 'distroml' in name and 'editable' not in name])"
    environ = os.environ | {"DISTROML_TORCHRUN": value}
    output = subprocess.check_output([sys.executable, "-c", code], env=environ, text=True)
    assert output.strip() == loaded


def test_the_command_takes_our_options_and_refuses_a_doubtful_value():
    def torchrun(value):
        command = [Path(sys.executable).with_name("torchrun"), "--state-every=1m", "a.py"]
        environ = os.environ | {"DISTROML_TORCHRUN": value}
        return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S).stderr  # fmt: skip

    assert torchrun("1") == "distroml-run: --state-every has no effect without --state-dir.\n"
    assert torchrun("no") == "distroml-run: DISTROML_TORCHRUN must be 0 or 1, not 'no'.\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "words"), [(TORCHRUN, ""), ("torch.distributed.launch", "'--local-rank=1', ")]
)
def test_torchs_launchers_recover_from_a_kill(launch, module, words):
    run = launch("--standalone --nproc-per-node 2 script.py -m 'a b'", DIES_ONCE, by=module, env=ON)
    run.exits(0)
    assert f"rank 1 of 2 has [{words}'-m', 'a b'] and None" in run.out


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(400)
def test_accelerate_launch_recovers_from_a_kill_with_the_result_of_torchrun(launch, port):
    line = f"--multi_gpu --num_processes 2 --main_process_port {port} script.py"
    options = {"by": "accelerate.commands.launch", "env": {"ACCELERATE_USE_CPU": "1"}}
    plain = launch(line, ACCELERATED, **options)
    plain.exits(0)
    options["env"] |= ON
    killed = launch(f"{line} kill", ACCELERATED, **options)
    until(lambda: "SIGKILL" in killed.story or killed.process.poll() is not None)
    killed.exits(0)
    assert OURS not in plain.err
    assert "SIGKILL" in killed.story
    assert killed.out == plain.out
    assert killed.out.count("2 [[[") == 2


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_the_end_of_the_calling_tool_ends_the_run(launch, number):
    script = "signal.signal(15, lambda *_: (say('saved'), sys.exit()))\nsay('up')\ntime.sleep(3600)"
    run = launch("--standalone script.py", script, by="torch.distributed.launch", env=ON)
    run.prints("up")
    run.process.send_signal(number)
    run.exits(1 if number == signal.SIGTERM else -number)
    until(lambda: not run.leftovers())
    assert ("saved" in run.out) == (number == signal.SIGTERM)
