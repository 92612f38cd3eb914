"""What ``distroml resubmit`` makes of a job, and the options that it shares with ``submit``."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from distroml.client.lookup import Use, choose
from distroml.errors import InvalidRequest
from distroml.sdk.jobs.functions import COMMAND
from distroml.spec import convert_spec
from tests.cli.conftest import Cli, Result
from tests.client.projects import write
from tests.fake_nodes import Answer, FakeNode, problem, says

CODE = "c" * 64
OLD = {
    "name": "train",
    "script": "python train.py --lr 1",
    "code": CODE,
    "env": {"A": "1", "B": "2"},
    "resources": {"workers": 4, "min_workers": 3, "nodes": 2},
    "on_restart": "--resume",
    "max_restarts": 7,
    "after": "job-0",
    "tags": {"stale": ""},
}
DryRun = Callable[..., Result]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(write(tmp_path, "train.py"))


@pytest.fixture
def dry_run(cli: Cli, serve: Callable[[Answer], FakeNode]) -> DryRun:
    def resubmit(line: str = "", status: str = "FAILED", spec: Any = OLD) -> Result:
        job = {"job_id": "job-1", "name": "train", "project": "default", "status": status}
        job |= {"tags": {"best": ""}, "notes": "", "group": ""}
        node = serve(says(job | {"spec": msgspec.to_builtins(convert_spec(spec))}))
        return cli("--url", node.url, "resubmit", "job-1", "--dry-run", *shlex.split(line))

    return resubmit


def test_resubmit_keeps_the_spec_but_takes_the_current_code(
    dry_run: DryRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_PROJECT", "another")
    result = dry_run()
    kept = {name: value for name, value in OLD.items() if name not in ("code", "after")}
    new = {"continues": "job-1", "project": "default", "tags": {"best": ""}}
    assert json.loads(result.out) == kept | new
    assert f"the code in {Path.cwd()} as it is now; --same-code" in result.err


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("--same-code", {"code": CODE}),
        ("--env B=3 --tag x", {"env": {"A": "1", "B": "3"}, "tags": {"best": "", "x": ""}}),
        ("--workers 8", {"resources": {"workers": 8, "min_workers": 3, "nodes": 2}}),
        ("--after prep --set max_restarts=1", {"after": "prep", "max_restarts": 1}),
        ("-- --lr 2 --json", {"script": "python train.py --lr 1 --lr 2 --json"}),
        ("-- python train.py", {"script": "python train.py", "resources": OLD["resources"]}),
        (
            "-- A=5 torchrun --nnodes 3 --max-restarts 1 train.py",
            {
                "resources": {"workers": 3, "nodes": 3},
                "env": {"A": "5", "B": "2"},
                "max_restarts": 1,
            },
        ),
        (
            "-- A=5 accelerate launch train.py",
            {"resources": OLD["resources"], "env": {"A": "5", "B": "2"}},
        ),
    ],
)
def test_options_and_command_override_the_old_spec(
    dry_run: DryRun, line: str, fields: dict[str, Any]
) -> None:
    result = dry_run(line)
    assert result.code == 0, result.err
    assert json.loads(result.out).items() >= fields.items()


def test_one_node_comes_and_goes_with_the_option(dry_run: DryRun) -> None:
    assert json.loads(dry_run("--nodes 1").out)["resources"]["one_node"]
    old = OLD | {"resources": {"workers": 2, "one_node": True}}
    assert json.loads(dry_run("--nodes 2", spec=old).out)["resources"] == {"workers": 2, "nodes": 2}


def test_a_function_keeps_its_code_and_a_job_without_code_gets_none(dry_run: DryRun) -> None:
    assert json.loads(dry_run(spec=OLD | {"script": COMMAND}).out)["code"] == CODE
    assert "with no code" in dry_run(spec={"script": "python /shared/t.py"}).err


@pytest.mark.parametrize(
    ("asked", "code", "told"),
    [
        ({"status": "PAUSED"}, 4, "'distroml stop job-1'"),
        ({"spec": {}}, 2, "--set init_from.job=job-1"),
        ({"spec": OLD | {"script": "python elsewhere.py"}}, 2, "unless --same-code"),
        ({"spec": OLD | {"script": COMMAND}, "line": "-- --lr 2"}, 2, "distroml.resubmit("),
        ({"line": "--same-code --code ."}, 2, "only one of"),
        ({"line": "--workers 2 -- torchrun --nproc-per-node 3 train.py"}, 2, "workers"),
        ({"line": "--hang-limit 30"}, 2, "such as 30m"),
    ],
)
def test_a_refusal_says_what_to_do(
    dry_run: DryRun, asked: dict[str, Any], code: int, told: str
) -> None:
    result = dry_run(**asked)
    assert (result.code, result.out) == (code, "")
    assert told in result.err


def test_a_name_means_the_last_of_jobs_that_continue_each_other() -> None:
    def ended(job_id: str, continues: str | None) -> dict[str, Any]:
        return {"job_id": job_id, "name": "t", "status": "FAILED", "spec": {"continues": continues}}

    chain, told = [ended("a", None), ended("b", "a")], list[str]()
    assert choose("t", chain, Use.CONTINUE, None, told.append)["job_id"] == "b"
    assert told == ["2 jobs have the name t; b continues the others."]
    for jobs, use in ((chain, Use.DELETE), ([*chain, ended("c", "a")], Use.CONTINUE)):
        with pytest.raises(InvalidRequest, match="ambiguous"):
            choose("t", jobs, use, None, told.append)


def test_submit_takes_a_hang_limit_one_node_and_a_job_to_follow(cli: Cli) -> None:
    line = "submit --dry-run --hang-limit 1h30m --nodes 1 --after prep -- python train.py"
    document = json.loads(cli(*line.split()).out)
    assert (document["hang_limit_s"], document["after"]) == (5400, "prep")
    assert document["resources"] == {"nodes": 1, "one_node": True}


def test_an_older_cluster_still_takes_one_node_and_is_not_believed(
    cli: Cli, serve: Callable[[Answer], FakeNode]
) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        spec = await request.json()
        if "one_node" in spec["resources"]:
            return await problem("not-built", 422, "not yet", field="resources.one_node")(request)
        return await says({"job_id": "j", "name": "t", "status": "QUEUED", "spec": spec})(request)

    line = f"--url {serve(answer).url} submit -d --workers 2 --code {CODE} --script t"
    result = cli(*line.split(), "--nodes", 1)
    assert (result.code, "may be spread" in result.err) == (0, True)
    assert "not yet" in cli(*line.split(), "--set", "resources.one_node=true").err
