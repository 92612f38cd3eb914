"""Unmarked scripts are warned of ranks that do not train one model, and healthy schemes are left alone."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.launcher.launches import TORCHRUN, until
from tests.launcher.rendezvous.copies import kill_tree
from tests.standin import Host

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HABITS = Path(__file__).with_name("habits.py")
TWO = "--standalone --no-standby --nproc-per-node 2"
FAULTS = {
    "bypass no-epoch": (
        r"ranks 0-1 train different models: .* no forward pass goes through DistributedDataParallel",
        r"equal before step 1, but not after it",
        r"in all 4 parameters, first in 0\.weight",
        r"every epoch has the same order .* is never called",
    ),
    "resumes-alone unsharded": (
        r"their optimizers began at different steps",
        r"count of steps was 500 on rank 0 and 0 on rank 1",
        r"ranks 0-1 get the same batches.* From step 501 to step \d+, their models got the same inputs at habits\.py:\d+",
    ),
    "schedules-alone nan-skipped": (
        r"their learning rates differ",
        r"the gradients keep being NaN since step 13",
    ),
    "flips-bit overflows": (
        r"their weights came apart although",
        r"1 of 4 parameters, first in 2\.bias",
        r"updates keep being skipped since step 13",
    ),
    "fsdp2 schedules-alone unsharded": (
        r"do not update their model alike: their learning rates differ",
        r"get the same batches",
    ),
    "unfreezes": (
        r"their gradients differ at the update",
        r"2 of 4 parameters, first in 0\.weight",
    ),
}
HEALTHY = (
    "validates scales accumulates",
    "fsdp2 validates",
    "local-sgd",
    "post-local-sgd",
    "zero power-sgd",
    "tensor-parallel",
    "sequence-parallel",
    "experts",
    "joins",
)


def warnings_in(run):
    return " ".join(run.story.split())


@pytest.mark.integration("resumes-alone unsharded")
@pytest.mark.parametrize("habits", FAULTS)
def test_a_fault_is_named_with_its_cause(launch, habits):
    run = launch(f"{TWO} {HABITS} {habits}", "")
    run.exits(0)
    assert [text for text in FAULTS[habits] if not re.search(text, warnings_in(run))] == [], run.err


@pytest.mark.integration("validates scales accumulates")
@pytest.mark.parametrize("habits", HEALTHY)
def test_a_healthy_scheme_gets_no_warning_and_keeps_its_bits(launch, habits):
    ours = launch(f"{TWO} {HABITS} {habits}", "")
    plain = launch(f"--standalone --nproc-per-node 2 {HABITS} {habits}", "", by=TORCHRUN)
    ours.exits(0)
    plain.exits(0)
    assert "warning:" not in ours.story
    assert "have failed" not in ours.err
    assert sorted(ours.out.splitlines()) == sorted(plain.out.splitlines()) != []


def test_the_report_of_a_healthy_run_on_gpus_says_what_was_checked(launch, tmp_path):
    run = launch(f"{TWO} --log-dir logs {HABITS}", "", env=Host(tmp_path / "gpus", 2).environ())
    run.exits(0)
    command = [Path(sys.executable).with_name("distroml"), "report", "logs"]
    text = " ".join(subprocess.check_output(command, cwd=run.folder, text=True).split())
    found = "their replicas were equal, their learning rates were equal, and their batches differed"
    assert f"The ranks were last compared at step 32: {found}." in text


def test_each_finding_can_be_silenced(launch):
    run = launch(f"{TWO} --hooks-off replicas,order {HABITS} unfreezes unsharded no-epoch", "")
    run.exits(0)
    assert {*re.findall(r"warning: (.{18})", run.story)} == {"ranks 0-1 get the "}


def test_a_warning_ends_the_run_on_all_hosts_with_its_state_if_that_is_asked(
    launch, port, tmp_path
):
    line = f"--nnodes 2 --master-addr 127.0.0.1 --master-port {port} --no-standby --fail-on-warning"
    line += f" --state-dir {tmp_path}/state"
    key = {"DISTROML_RUN_KEY": bytes(range(32)).hex()}
    hosts = [
        launch(f"{line} --node-rank {at} {HABITS} marked endless unsharded", "", env=key)
        for at in range(2)
    ]
    for host in hosts:
        host.exits(1)
        assert "was ended by --fail-on-warning" in warnings_in(host)
        assert "recovering" not in host.story
    assert re.search(r"state of step \d+", warnings_in(hosts[0])), hosts[0].err


def test_a_warning_about_a_script_that_has_finished_still_fails_the_run(launch):
    launch(f"{TWO} --fail-on-warning {HABITS} unsharded", "").exits(1)


def test_a_spare_that_rounds_differently_is_named_and_a_restart_is_checked_again(launch, port):
    line = f"--nnodes 2 --master-addr 127.0.0.1 --master-port {port} --no-standby"
    key = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "OMP_NUM_THREADS": "1"}
    own = ({}, {}, {"ATEN_CPU_CAPABILITY": "default"})
    hosts = [
        launch(f"{line} --node-rank {at} {HABITS} endless unsharded", "", env=key | own[at])
        for at in range(3)
    ]
    until(lambda: "get the same batches" in hosts[0].story and "is a spare" in hosts[2].err, 100)
    kill_tree(hosts[1].process.pid)
    until(lambda: "rounds differently from host" in warnings_in(hosts[0]), 60)
    until(lambda: "The new host has DEFAULT on" in warnings_in(hosts[0]))
    until(lambda: "different models: their processors round differently" in warnings_in(hosts[0]))
    until(lambda: hosts[0].story.count("warning: ranks 0-1 get the same batches") == 2, 60)
