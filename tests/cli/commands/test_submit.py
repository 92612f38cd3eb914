"""What ``distroml submit`` sends for a command or a job file, and what it refuses before it sends anything."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distroml.model import trees
from tests.cli.conftest import Cli
from tests.client.projects import write
from tests.fake_nodes import Answer, FakeNode, says

CODE = "c" * 64
Sent = Callable[[str], tuple[dict[str, Any], set[str]]]


@pytest.fixture
def node(
    serve: Callable[[Answer], FakeNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> FakeNode:
    write(tmp_path, "outside.py")
    monkeypatch.chdir(
        write(
            tmp_path / "p",
            "train.py",
            "r.txt",
            "sub/other.py",
            "hidden.py",
            texts={".gitignore": "hidden.py"},
        )
    )
    return serve(
        says({"name": CODE, "missing": [], "job_id": "j", "status": "QUEUED", "nodes": []})
    )


@pytest.fixture
def sent(cli: Cli, node: FakeNode) -> Sent:
    """The specification and the paths of the code that these arguments send."""

    def submit(line: str) -> tuple[dict[str, Any], set[str]]:
        node.asked.clear()
        result = cli("--url", node.url, "submit", "--detach", *shlex.split(line))
        assert result.code == 0, result.err
        *code, job = [body for *_, body in node.asked if body]
        return json.loads(job), {
            entry.path for body in code for entry in trees.decode(body).entries
        }

    return submit


def test_an_image_and_its_mounts_become_fields(sent: Sent) -> None:
    spec, _ = sent("--image a.example/b:1 --mount /data:ro --mount /a:/b -- python train.py")
    assert (spec["image"], spec["mounts"]) == ("a.example/b:1", ["/data:ro", "/a:/b"])


def test_the_options_of_placement_become_fields(sent: Sent) -> None:
    spec, _ = sent(
        "--pack zone --spread rack --require-topology --time-limit 2h --backfill -- python train.py"
    )
    assert spec["topology"] == {"pack": "zone", "spread": "rack", "required": True}
    assert (spec["time_limit_s"], spec["backfill"]) == (7200, True)


def test_a_dry_run_prints_the_specification_and_sends_nothing(cli: Cli, node: FakeNode) -> None:
    result = cli("--url", node.url, "submit", "--dry-run", "--", "python", "train.py")
    assert json.loads(result.out) == {"script": "python train.py", "name": "train"}
    assert (result.code, node.asked) == (0, [])


def test_gpus_are_asked_for_by_two_options(sent: Sent) -> None:
    document, _ = sent("--gpus-per-worker 1 --gpu-model A100 -- python train.py")
    assert document["resources"] == {"gpus_per_worker": 1, "gpu_model": "A100"}


def test_options_become_fields(sent: Sent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MINE", "here")
    document, _ = sent(
        "--workers 4 --env A=b=c --env MINE --secret TOKEN --environment ./r.txt --on-restart --init_from=resume "
        "--keep '[ab]*' --keep out --no-standby -- python train.py"
    )
    assert document == {
        "name": "train",
        "script": "python train.py",
        "code": CODE,
        "resources": {"workers": 4},
        "env": {"A": "b=c", "MINE": "here"},
        "secrets": ["TOKEN"],
        "environment": "r.txt",
        "on_restart": "--init_from=resume",
        "keep": ["[ab]*", "out"],
        "standby": False,
    }


def test_all_after_the_two_dashes_is_the_scripts(sent: Sent) -> None:
    command = "python train.py --help --json --url x --version - -- '' 'a b' '|'"
    assert sent(f"-- {command}")[0]["script"] == command


def test_a_script_in_the_directory_runs_from_the_code_however_it_is_named(sent: Sent) -> None:
    for command in (
        f"python {Path.cwd()}/train.py",
        "'python ./train.py'",
        "torchrun ../p/train.py",
    ):
        assert sent(f"-- {command}")[0]["script"] == "python train.py"


def test_code_may_be_on_the_nodes(sent: Sent) -> None:
    assert sent("--no-code -- python /shared/t.py") == (
        {"name": "t", "script": "python /shared/t.py"},
        set(),
    )
    assert sent(f"--code {CODE} -- python t.py") == (
        {"name": "t", "script": "python t.py", "code": CODE},
        set(),
    )


def test_a_job_file_has_words_and_variables_as_they_were_typed(sent: Sent) -> None:
    Path("job.yaml").write_text(
        "script: [python, train.py, 1.10, a b]\nenv: {A: false, B: 1.10, C: 1}\nkeep: out\n"
    )
    document, _ = sent("job.yaml --env C=2")
    assert document["script"] == "python train.py 1.10 'a b'"
    assert (document["env"], document["keep"]) == ({"A": "false", "B": "1.10", "C": "2"}, ["out"])


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("script: python train.py", "train.py"),
        ("script: python other.py", "other.py"),
        ("{entrypoint: 'other:A', code: .}", "other.py"),
        ("{script: python -m train, code: ..}", "train.py"),
    ],
)
def test_which_directory_a_job_file_takes_along(sent: Sent, text: str, path: str) -> None:
    Path("sub/job.yaml").write_text(text)
    assert path in sent("sub/job.yaml")[1]


def test_an_adapter_without_code_is_sent_as_older_clusters_know_it(sent: Sent) -> None:
    Path("job.yaml").write_text("entrypoint: train:A")
    assert sent("job.yaml") == sent("-- job.yaml") == ({"entrypoint": "train:A"}, set())


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--", "Specify what to submit"),
        ("train.py", "distroml submit -- python train.py"),
        ("python train.py --lr 1", "goes after --"),
        ("-- python", "nothing to run"),
        ("-- python -u trian.py", "perhaps train.py"),
        ("-- torchrun other.py", "perhaps sub/other.py"),
        ("-- bash run.sh", "no file run.sh"),
        ("-- python hidden.py", "'!/hidden.py' to .distromlignore"),
        ("-- python ../outside.py", "is outside of"),
        ("--no-code -- python train.py", "no code is uploaded"),
        ("--environment uv.lock -- python train.py", "no file uv.lock"),
        ("--env NOT_SET_HERE -- python train.py", "no such variable"),
        ("--env a.b=1 -- python train.py", "NAME=value"),
        ("--workers 2 -- torchrun --nproc-per-node 4 train.py", "leave one of the two out"),
        ("-- torchrun --nproc-per-node 0 train.py", "resources.workers"),
        ("--follow --detach -- python train.py", "either"),
    ],
)
def test_mistakes_are_told_before_anything_is_sent(
    cli: Cli, node: FakeNode, line: str, told: str
) -> None:
    result = cli("--url", node.url, "submit", *line.split())
    assert told in result.err
    assert (result.code, node.asked) == (2, [])


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ({"node_selector": "gpu=a100", "secrets": ["KEY"]}, ""),
        ({"node_selector": "gpu=a10,node=a"}, "none matches 'gpu=a10'"),
        ({"secrets": ["KYE"]}, "none has the secret KYE"),
        ({"topology": {"pack": "rack", "required": True}}, "none has the label rack"),
        (
            {"node_selector": "node=b", "secrets": ["KEY"]},
            "none has all of: 'node=b', the secret KEY",
        ),
    ],
)
def test_submit_warns_at_once_if_no_node_suits_the_job(
    cli: Cli,
    serve: Callable[[Answer], FakeNode],
    monkeypatch: pytest.MonkeyPatch,
    spec: dict[str, Any],
    said: str,
) -> None:
    monkeypatch.setattr("distroml.cli.unschedulable.SECRET_WAIT_S", 0.0)
    nodes = [
        {"name": "a", "slots": 1, "labels": {"gpu": "a100"}, "secrets": {"p": ["key"]}},
        {"name": "b", "slots": 1, "labels": {}, "secrets": {}},
        {"name": "c", "slots": 0, "labels": {"gpu": "a10"}, "secrets": None},
    ]
    job = {"job_id": "j", "name": "n", "status": "QUEUED", "project": "p", "spec": spec}
    node = serve(says(job | {"nodes": nodes}))
    result = cli("--url", node.url, "submit", "--detach", "--no-code", "--", "true")
    assert result.code == 0
    assert said in result.err
    assert ("No node suits" in result.err) == bool(said)
