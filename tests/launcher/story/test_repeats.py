"""Spoiled weights make the ranks go back once. A passing fault leaves the undisturbed bits, and one that recurs is explained."""

import re
from pathlib import Path

import pytest
from torch.utils.data import DistributedSampler

from tests.launcher.launches import TORCHRUN, until
from tests.launcher.state.conftest import results_in
from tests.standin import Host

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = Path(__file__).with_name("spoiled.py")
BAD_SAMPLE = 37
PASSING = {
    "nan": (2, 4, "", "loss:1:10", r"between steps 10 and 13, first on rank 1 on host \S+, but not"),
    "flip of three": (3, 4, "", "flip:2:7", r"replica of rank 2 .* departed .* but not when"),
    "flip of two": (2, 1, "", "flip:0:7", r"replica of rank 0 .* departed .* in step 7, but not"),
    "old flip of two": (2, 4, "", "flip:0:7", r"replicas of ranks 0-1 .* came apart .* but not"),
    "gradient": (2, 1, "fsdp2", "gradient:1:18", r"in step 18, but not .* No loss shows on which"),
    "hsdp": (4, 1, "hsdp", "flip:3:7", r"replica of rank 3 .* in step 7, but not"),
    "saved": (2, 7, "saves", "loss:0:9", r"first on rank 0 .* but not when the ranks repeated"),
    "twice": (2, 1, "", "loss:1:6 flip:0:20:1", r"in step 6, .* but not .* in step 20, but not"),
}  # fmt: skip


@pytest.fixture
def start(launch, tmp_path):
    def start(words, *, ranks=2, every=1, options="--no-standby", on_gpus=False, **more):
        variables = Host(tmp_path / "gpus", ranks).environ() if on_gpus else {}
        variables |= {"DISTROML_SNAPSHOT_EVERY": str(every), "OMP_NUM_THREADS": "1"}
        variables |= {"DISTROML_REHEARSE_AFTER": "0"}
        line = f"--standalone --nproc-per-node {ranks} {options} {PROGRAM} {words}"
        return launch(line, "", env=variables, **more)

    return start


def under_torchrun(start, words, **settings):
    run = start(words, options="", by=TORCHRUN, **settings)
    run.exits(0)
    return results_in(run.out)


@pytest.mark.integration("nan")
@pytest.mark.parametrize("case", PASSING)
def test_a_passing_fault_is_named_and_leaves_the_undisturbed_bits(start, case):
    ranks, every, scheme, faults, verdict = PASSING[case]
    options = "--no-standby --fail-on-warning"
    run = start(f"{scheme} {faults}", ranks=ranks, every=every, options=options)
    expected = under_torchrun(start, scheme, ranks=ranks)
    run.exits(0)
    assert results_in(run.out) == expected != [], run.err
    assert re.search(verdict, run.story), run.err
    assert "different models" not in run.story
    assert "differs from the lost run" not in run.err


@pytest.mark.parametrize("fault", ["loss:1:10", "flip:1:10"])
def test_the_gpu_of_the_rank_is_probed(start, fault):
    run = start(fault, ranks=3, every=2, options="", on_gpus=True)
    expected = under_torchrun(start, "", ranks=3, on_gpus=True)
    run.exits(0)
    assert results_in(run.out) == expected != [], run.err
    assert re.search(r"rank 1 .* but not when .* GPU 1 of .* passed its probe", run.story), run.err


def test_a_spare_replaces_the_host_whose_gpu_fails_the_probe(launch, port, start, tmp_path):
    line = f"--nnodes 2 --master-addr 127.0.0.1 --master-port {port} --no-standby"
    words = f"{PROGRAM} wait:1:9 break:1:10 loss:1:10"
    same = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "DISTROML_SNAPSHOT_EVERY": "2"}
    own = [Host(tmp_path / f"gpus-{at}", 1).environ() | same for at in range(3)]
    hosts = [
        launch(f"{line} --node-rank {at} {words}", "", env=own[at], cwd=tmp_path) for at in range(3)
    ]
    until(lambda: "is a spare" in hosts[2].err, 100)
    (tmp_path / "go").touch()
    hosts[0].exits(0)
    hosts[2].exits(0)
    assert results_in(hosts[0].out + hosts[2].out) == under_torchrun(start, "", on_gpus=True)
    assert re.search(r"rank 1 .* but not when .* probe found: .*ECC", hosts[0].story), hosts[0].err


def test_warm_standby_processes_make_the_repeat(start, tmp_path):
    run = start("wait:1:9 loss:1:10", every=2, options="", cwd=tmp_path)
    until(lambda: "standby processes are warm" in run.story, 120)
    (tmp_path / "go").touch()
    run.exits(0)
    assert results_in(run.out) == under_torchrun(start, "") != []
    assert re.search(r"first on rank 1 .* but not when", run.story), run.err


@pytest.mark.parametrize("scheme", ["workers", "fsdp2"])
def test_a_bad_sample_is_named_and_the_last_sound_state_is_kept(start, tmp_path, scheme):
    order = [[*DistributedSampler(range(128), 2, rank)] for rank in range(2)]
    rank = BAD_SAMPLE in order[1]
    step = order[rank].index(BAD_SAMPLE) // 4 + 1
    samples = ", ".join(map(str, order[rank][4 * step - 4 : 4 * step]))
    options = f"--no-standby --state-dir {tmp_path}/state"
    run = start(f"{scheme} bad-sample", every=5, options=options)
    run.exits(0)
    assert results_in(run.out) == ["result 0 nan", "result 1 nan"]
    assert run.story.count("recovering from") == 1
    assert re.search(rf"in step {step}, first on rank {rank:d} on host \S+, also when", run.story)
    assert f"rank {rank:d} took batch {step} of its loader's pass, with the samples {samples}." in run.story  # fmt: skip
    assert "the loss became NaN" not in run.story
    assert [*tmp_path.glob(f"state/states/*-step-{step - 1}")], run.err


@pytest.mark.parametrize("scheme", ["", "fsdp2"])
def test_a_gradient_that_recurs_is_traced_to_its_rank_and_can_end_the_run(start, scheme):
    run = start(f"{scheme} gradient:1:11:always", every=4, options="--no-standby --fail-on-warning")
    run.exits(1)
    assert re.search(r"in step 11, first on rank 1 .* also when .* gradients of rank 1", run.story)


def test_a_departure_that_recurs_goes_on_as_under_torchrun(start):
    run = start("flip:1:7:always", ranks=3, every=4)
    expected = under_torchrun(start, "flip:1:7:always", ranks=3)
    run.exits(0)
    assert results_in(run.out) == expected != []
    assert re.search(r"replica of rank 1 .* in step 7, also when", run.story), run.err
    assert "first in 0.weight" in run.story


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ("local-sgd", ""),
        ("reloads loss:1:9", ""),
        ("loss:1:9", "--max-restarts 0"),
        ("flip:1:9", "--hooks-off replicas"),
    ],
)
def test_the_ranks_do_not_go_back_if_the_script_copes_or_the_user_objects(start, words, options):
    run = start(words, options=f"--no-standby {options}")
    expected = under_torchrun(start, words)
    run.exits(0)
    assert results_in(run.out) == expected != []
    assert "recovering" not in run.story
    assert ("the loss became NaN" in run.story) == ("loss" in words), run.err
