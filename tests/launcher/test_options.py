"""Each option of torchrun is honoured, or refused by name."""

import re

import pytest

from distroml import launcher
from distroml.errors import InvalidSpec
from distroml.launcher import one_host, options
from distroml.launcher.cluster import Cluster, Host
from distroml.launcher.help_text import HELP
from distroml.launcher.ranks.commands import greeting_for
from distroml.launcher.rendezvous.options import difference, options_of
from distroml.runtime.script.inside.injected.line import BATCH_RANKS, RESIZES
from distroml.spec import convert_spec
from distroml.spec.frameworks.torchrun import OPTIONS, OWN_OPTIONS

IN_HELP = set(re.findall(r"--([a-z-]+)", HELP))


def test_the_help_has_every_option_and_no_other():
    assert {one.name for one in (*OPTIONS, *OWN_OPTIONS)} == IN_HELP


@pytest.mark.integration
def test_the_help_has_every_option_of_the_installed_torchrun():
    from torch.distributed.run import get_args_parser

    theirs = set(
        re.findall(r"^  (?:-\w.*?, )?--([a-z-]+)", get_args_parser().format_help(), re.MULTILINE)
    )
    assert {"module", "tee", "nnodes"} <= theirs <= IN_HELP


@pytest.mark.parametrize(
    "words",
    [
        "--logs-specs mine",
        "--start-method fork --run-path",
        "--print-completion zsh",
        "--hang-limit soon",
        "--hooks-off watch,everything",
        "--in-place --hooks-off saves",
        "--state-dir state --hooks-off all",
        "--nproc-per-node 0",
        "--keep-batch-of 0",
        "--keep-batch-of -1",
        "--keep-batch-of 4 --hooks-off memory",
    ],
)
def test_a_refusal_names_the_option(words, capfd):
    with pytest.raises(SystemExit, match="2"):
        launcher.main([*words.split(), "train.py"])
    printed = capfd.readouterr()
    assert printed.err.startswith(f"distroml-run: {words.split()[0]} ")
    assert not printed.out


@pytest.mark.parametrize("value", ["soon", "-1", "1.5", "inf"])
def test_an_invalid_delay_of_rehearsals_is_refused_before_anything_starts(value):
    variables = {"DISTROML_REHEARSE_AFTER": value}
    with pytest.raises(InvalidSpec, match="DISTROML_REHEARSE_AFTER is"):
        options.parse(["train.py"], variables)
    with pytest.raises(InvalidSpec, match="DISTROML_REHEARSE_AFTER is"):
        convert_spec({"script": "python train.py", "env": variables})


@pytest.mark.parametrize("name", ["PET_EVENT_LOG_HANDLER", "TORCHELASTIC_ENABLE_FILE_TIMER"])
def test_a_setting_of_torchruns_agent_is_named_and_stops_nothing(name):
    (notice,) = options.without_effect(options.parse(["train.py"], {name: "1"}), {name: "1"})
    assert notice.startswith(f"{name} has no effect")


@pytest.mark.parametrize(
    "words",
    [
        ["a b/_träin (1).py"],
        ["-m", "pkg.train"],
        ["--no-python", "bash", "-c", "a | b"],
        ["folder/"],
        ["--in-place", "--max-restarts", "999999", "x" * 200],
    ],
)
def test_any_command_makes_a_valid_job_without_its_arguments(words):
    document = options.job_document(options.parse([*words, "--key=secret"], {}), 2)
    assert "secret" not in convert_spec(document).script


def test_in_place_with_one_rank_names_the_launchers_own_options():
    line = options.parse(["--in-place", "train.py"], {})
    with pytest.raises(InvalidSpec, match=r"--in-place needs two ranks.*--nproc-per-node"):
        options.job_document(line, ranks=1)


def test_in_place_with_one_rank_and_a_state_directory_makes_a_job_without_survivors():
    line = options.parse(["--in-place", "--state-dir", "state", "train.py"], {})
    assert not convert_spec(options.job_document(line, ranks=1)).in_place


@pytest.mark.parametrize(
    ("words", "has_key", "is_alone"),
    [
        ("--rdzv-backend c10d --rdzv-endpoint gpu-1", True, False),
        ("--master-addr gpu-1 --master-port 7", True, False),
        ("--master-addr gpu-1 --master-port 7 --node-rank 1", False, False),
        ("--rdzv-backend c10d --rdzv-endpoint gpu-1", False, True),
        ("--rdzv-backend c10d --rdzv-endpoint localhost:0", True, True),
        ("--standalone --rdzv-endpoint gpu-1", True, True),
        ("--master-port 7", True, True),
        ("--node-rank 1", True, True),
    ],
)
def test_one_host_meets_others_only_if_they_can_find_it(words, has_key, is_alone):
    line = options.parse([*words.split(), "train.py"], {})
    assert one_host.is_alone(line, {"DISTROML_RUN_KEY": "0" * 64} if has_key else {}) is is_alone


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--nnodes 2", {}),
        ("--nnodes 2:2", {}),
        ("--nnodes 1:2", {RESIZES: "1"}),
        ("--keep-batch-of 4", {BATCH_RANKS: "4"}),
    ],
)
def test_only_the_command_says_whether_ranks_may_change_and_whose_batch_they_keep(
    words, expected, tmp_path
):
    host = Host(tmp_path, 1, {RESIZES: "1", BATCH_RANKS: "8"})
    line = options.parse([*words.split(), "train.py"], {})
    greeting = greeting_for(line, host, Cluster(run_id="run"), "python")
    variables = greeting.environment | greeting.ranks[0].variables
    assert {name: variables[name] for name in variables.keys() & {RESIZES, BATCH_RANKS}} == expected


def test_all_hosts_must_keep_the_same_batch():
    here, there = (
        options_of(options.parse(["--nnodes", "1:2", *words, "train.py"], {})).terms
        for words in (["--keep-batch-of", "4"], [])
    )
    assert difference(here, there) == "--keep-batch-of is 4 here but not given there"


def test_in_place_with_a_range_of_hosts_makes_a_valid_job():
    document = options.job_document(options.parse(["--in-place", "--nnodes=1:2", "a.py"], {}), 1)
    spec = convert_spec(document | {"resources": {"workers": 2, "min_workers": 1}})
    assert (spec.in_place, spec.env) == (True, {RESIZES: "1"})
