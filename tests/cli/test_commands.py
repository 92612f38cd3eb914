"""Each command in this process: what it prints, as tables and as JSON, and its exit code."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from distroml.cli.context import local_time
from distroml.cli.main import _GROUPS, EPILOGUE, EXIT_INTERRUPTED, EXIT_USAGE
from distroml.client import AsyncClient
from distroml.common.text.suggestions import field_types
from distroml.errors import DistroMLError, all_kinds
from distroml.local_cluster.drill import verdicts
from distroml.spec import JobSpec
from tests.cli.api import LINES, METRIC, PLAIN_FILE, STATE, Api, job
from tests.cli.conftest import Cli
from tests.fake_nodes import Answer, FakeNode, problem

Serve = Callable[[Answer], FakeNode]
ROOT = Path(__file__).parent.parent.parent
CODES = "| code | meaning |"
"""Begins the table of exit codes in the manual."""
ONE = job("job-1", "alpha")
END = {"type": "end", "status": "COMPLETED", "reason": "", "cursor": "9"}


@pytest.fixture
def url(serve: Serve) -> str:
    return serve(Api(ONE)).url


def lines(text: str) -> list[object]:
    return [json.loads(line) for line in text.splitlines()]


@pytest.mark.parametrize(
    ("tokens", "shown"),
    [
        (["jobs"], ["job-1", "alpha", "RUNNING", "5/10", "because"]),
        (["job", "job-1"], ["job-1", "because", "TRAINING"]),
        (["logs", "job-1"], ["[0] first", "[1] second"]),
        (["checkpoint", "list", "job-1"], ["2.0 KiB", "COMMITTED", "0.125", "job-1/run-1/x"]),
        (["checkpoint", "show", "job-1"], ["model.weight", "[2, 2]", "worker_0", "next batch 5"]),
        (["checkpoint", "verify", "job-1"], ["as committed"]),
        (["checkpoint", "now", "job-1"], ["Step 5 is committed", "2.0 KiB"]),
        (["checkpoint", "now", "job-1", "--no-wait"], ["Requested", "5 steps"]),
        (["checkpoint", "rm", "job-1", "--step", "5"], ["step 5", "is removed"]),
        (["checkpoint", "show", "job-1", "5"], ["model.weight"]),
        (["checkpoint", "import", "local"], ["job-7", "run-7", "20"]),
        (
            ["incidents", "job-1"],
            ["worker 2 exited by SIGKILL", "200.25", "31.5", "1 → 2", "rank 3"],
        ),
        (["drain", "b"], ["b", "DRAINING"]),
        (["drain", "b", "--undo"], ["b", "ALIVE"]),
        (["nodes"], ["leader", "1/2", "http://a:1", "12%", "1.0 MiB of 8.0 GiB"]),
        (["cluster"], ["a, term 4", "1 of 1 alive", "1 of 2 in use", "1 RUNNING"]),
        (["leader"], ["a, term 4, http://a:1"]),
        (["upgrade"], ["level 1", "distroml upgrade finish", "voter", "1.2", "node b differs"]),
        (["upgrade", "finish"], ["level 2, the newest"]),
        (["leader", "b"], ["b, term 5"]),
        (["cancel", "job-1"], ["job-1 (alpha) is cancelled"]),
        (["stop", "job-1"], ["job-1 (alpha) stops after a final checkpoint."]),
    ],
)
def test_people_see_what_matters(cli: Cli, url: str, tokens: list[str], shown: list[str]) -> None:
    result = cli(*tokens, "--url", url)
    assert (result.code, result.err) == (0, "")
    for part in shown:
        assert part in result.out


@pytest.mark.parametrize(
    ("tokens", "document"),
    [
        (["jobs"], {"jobs": [ONE], "next_cursor": None}),
        (["job", "job-1"], ONE),
        (["logs", "job-1", "--rank", "1"], {"job_id": "job-1", "lines": LINES[1:]}),
        (["cancel", "job-1"], {**ONE, "status": "CANCELLED"}),
        (["stop", "job-1"], {**ONE, "status": "STOPPING"}),
    ],
)
def test_programs_get_the_document_of_the_api(
    cli: Cli, url: str, tokens: list[str], document: object
) -> None:
    result = cli("--json", "--url", url, *tokens)
    assert result.code == 0
    assert json.loads(result.out) == document


def test_a_job_goes_by_id_prefix_or_name(cli: Cli, serve: Serve) -> None:
    url = serve(Api(job("job-11", "x"), job("job-12", "y"), job("other", "y"))).url
    for reference, job_id in (("job-11", "job-11"), ("ot", "other"), ("x", "job-11")):
        assert json.loads(cli("job", reference, "--json", "--url", url).out)["job_id"] == job_id
    for reference in ("job-1", "y"):
        result = cli("job", reference, "--url", url)
        assert result.code == 2
        assert "ambiguous" in result.err
        assert "job-12" in result.err
    assert cli("job", "nothing", "--url", url).code == 3


ENDED = job("job-a1b2c3d4", "train", "COMPLETED")
ACTIVE = job("job-a1ffffff", "train")
OTHER = job("job-c0ffee00", "job-c-sweep")


@pytest.mark.parametrize(
    ("tokens", "job_id", "says"),
    [
        (["cancel", "train"], "job-a1ffffff", "2 jobs have the name train"),
        (["watch", "train"], "job-a1ffffff", "is the one that is active"),
        (["rm", "train"], None, "ambiguous"),
        (["checkpoint", "rm", "train", "5"], None, "ambiguous"),
        (["cancel", "job-a1f"], None, "one id has that prefix"),
        (["cancel", "job-a1ff"], "job-a1ffffff", ""),
        (["stop", "job-c-sweep"], "job-c0ffee00", ""),
        (["job", "job-c"], "job-c0ffee00", ""),
        (["cancel", "job"], None, "ambiguous"),
    ],
)
def test_a_command_never_hits_another_job(
    cli: Cli, serve: Serve, tokens: list[str], job_id: str | None, says: str
) -> None:
    node = serve(Api(ENDED, ACTIVE, OTHER))
    result = cli(*tokens, "--url", node.url)
    assert says in result.err
    assert (result.code == 0) == (job_id is not None)
    changed = {path.split("/")[3] for method, path, *_ in node.asked if method != "GET"}
    assert changed <= {job_id}


def test_a_prefix_that_may_be_meant_as_a_name_changes_nothing(cli: Cli, serve: Serve) -> None:
    node = serve(Api(job("job-2024ffff", "train"), job("job-1", "my-job-2024")))
    result = cli("cancel", "job-2024", "--url", node.url)
    assert result.code == 2
    assert "my-job-2024" in result.err
    assert "job-2024ffff" in result.err
    assert {method for method, *_ in node.asked} == {"GET"}


def test_a_job_without_checkpoints_is_not_said_to_keep_its_state(cli: Cli, serve: Serve) -> None:
    spec = {"checkpointing": {"enabled": False}}
    url = serve(Api(job("job-1", "alpha", spec=spec))).url
    assert cli("stop", "job-1", "--url", url).out == (
        "Job job-1 (alpha) stops after this step; checkpoints are off, so its state is not kept.\n"
    )


@pytest.mark.parametrize(
    "options", [["--gpu", ""], ["--gpu", "0", "--deadline", "2m"], ["--reason", "fan"]]
)
def test_a_drain_whose_options_do_not_fit_drains_nothing(
    cli: Cli, serve: Serve, options: list[str]
) -> None:
    node = serve(Api())
    assert cli("drain", "b", *options, "--url", node.url).code == 2
    assert not node.asked


def test_conflicts_exit_4(cli: Cli, serve: Serve) -> None:
    url = serve(Api(job("job-1", status="COMPLETED"), job("job-2"))).url
    finished, active = cli("cancel", "job-1", "--url", url), cli("rm", "job-2", "--url", url)
    assert (finished.code, active.code) == (4, 4)
    assert "COMPLETED" in finished.err
    assert cli("rm", "job-1", "--url", url).code == 0


@pytest.mark.parametrize(
    "tokens", [["nope"], ["jobs", "--nope"], ["job"], ["jobs", "--limit", "0"], ["jobs", "--limit", "x"],
               ["jobs", "--status", "LATE"], ["jobs", "--url", "ftp://x"], ["jobs", "--timeout", "0"],
               ["job", ""]],
)  # fmt: skip
def test_wrong_usage_exits_2_with_one_line(cli: Cli, tokens: list[str]) -> None:
    result = cli(*tokens)
    assert result.code == 2
    assert result.err.startswith("distroml: ")
    assert result.err.count("\n") == 1


@pytest.mark.integration
def test_no_node_exits_5_and_names_it(cli: Cli) -> None:
    result = cli("jobs", "--url", "http://127.0.0.1:1")
    assert result.code == 5
    assert "http://127.0.0.1:1" in result.err


def test_a_refusal_of_the_api_names_its_field(cli: Cli, serve: Serve) -> None:
    url = serve(problem("invalid-request", 400, "That is wrong.", field="cursor")).url
    result = cli("jobs", "--url", url)
    assert result.code == 2
    assert result.err == "distroml: That is wrong. (at cursor)\n"


@pytest.mark.parametrize(
    ("final", "code"), [("COMPLETED", 0), ("FAILED", 1), ("CANCELLED", 1), ("STOPPED", 1)]
)
def test_watching_ends_with_the_job(cli: Cli, serve: Serve, final: str, code: int) -> None:
    url = serve(Api(ONE, final=final)).url
    result = cli("watch", "job-1", "--url", url)
    assert result.code == code
    assert "all train" in result.out
    assert "loss 0.2500" in result.out
    assert result.out.splitlines()[-1].startswith(final)


def test_what_is_over_is_shown_with_the_time_when_it_was(cli: Cli, serve: Serve) -> None:
    ended_at = "2026-01-31T12:00:40.000Z"
    api = Api(job("job-1", "alpha", "FAILED", finished_at=ended_at), final="FAILED")
    resource = {"type": "resource", "workers": [], "total_steps": 10, "eta_s": None, "epoch": 0}
    api.events = [{**STATE, "status": "FAILED", "at": ended_at}, resource]
    change, place, _ = cli("watch", "job-1", "--url", serve(api).url).out.splitlines()
    assert change == f"{local_time(ended_at)} FAILED: all train"
    assert place.startswith(f"{local_time(ended_at)} FAILED step 5/10")


def test_watching_as_json_is_one_event_per_line(cli: Cli, url: str) -> None:
    assert lines(cli("watch", "job-1", "--json", "--url", url).out) == [STATE, METRIC, END]


def test_following_logs_shows_each_line_once(cli: Cli, serve: Serve) -> None:
    api = Api(ONE)
    late = {**LINES[0], "line": "late"}
    api.events = [STATE, {"type": "log", **LINES[1]}, {"type": "log", **late}]
    url = serve(api).url
    assert cli("logs", "job-1", "-f", "--url", url).out == "[0] first\n[1] second\n[0] late\n"
    api.jobs["job-1"] = ONE
    assert cli("logs", "job-1", "-f", "--rank", "0", "--url", url).out == "first\nlate\n"


def test_logs_say_why_there_are_none(cli: Cli, serve: Serve) -> None:
    api = Api(ONE)
    api.events = [STATE]
    url = serve(api).url
    for more in ((), ("-f",)):
        result = cli("logs", "alpha", "--rank", "9", *more, "--url", url)
        assert (result.code, result.out) == (0, "")
        assert result.err == "Job job-1 (alpha) has no rank 9: its ranks are 0 to 1.\n"
    api.lines = []
    result = cli("logs", "job-1", "--rank", "1", "--url", url)
    assert (result.code, result.out, result.err) == (0, "", "Job job-1 (alpha) has no output.\n")
    assert cli("logs", "job-1", "--tail", "0", "--url", url).err == ""
    assert cli("logs", "job-1", "--json", "--url", url).err == ""


def test_submit_and_follow(cli: Cli, url: str, tmp_path: Path) -> None:
    spec = tmp_path / "spec.json"
    spec.write_text('{"name": "beta"}')
    result = cli("submit", spec, "--set", "steps=5", "--url", url)
    assert (result.code, result.out) == (0, "Submitted job job-new (beta): QUEUED\n")
    result = cli("submit", spec, "--follow", "--json", "--url", url)
    assert result.code == 0
    assert lines(result.out) == [job("job-new", "beta", "QUEUED"), STATE, METRIC, END]


class TestExport:
    def test_the_file_is_what_the_node_sent(self, cli: Cli, url: str, tmp_path: Path) -> None:
        target = tmp_path / "model.safetensors"
        result = cli("checkpoint", "export", "job-1", "-o", target, "--url", url)
        assert (result.code, result.err) == (0, "")
        assert target.read_bytes() == PLAIN_FILE
        assert cli("checkpoint", "export", "job-1", "-o", target, "--url", url).code == 2
        assert cli("checkpoint", "export", "job-1", "-o", target, "--force", "--url", url).code == 0
        assert list(tmp_path.iterdir()) == [target], "litter"

    @pytest.mark.parametrize(
        ("steps", "best", "is_asked_for", "said"),
        [
            ((5, 9), 5, True, "best checkpoint: step 5 has the lowest eval_loss"),
            ((2, 5), 2, False, "lowest eval_loss, add --step 2"),
            ((2, 5), None, True, "none has a finite value"),
        ],
    )
    def test_export_reports_whether_it_takes_the_best_or_newest_checkpoint(
        self,
        cli: Cli,
        serve: Serve,
        tmp_path: Path,
        steps: tuple[int, int],
        best: int | None,
        is_asked_for: bool,
        said: str,
    ) -> None:
        api = Api(ONE)
        api.checkpoint_page = {
            "checkpoints": [{"step": step, "status": "COMMITTED"} for step in steps],
            "best_step": best,
            "best_by": "lowest eval_loss",
            "export_best": is_asked_for,
        }
        result = cli(
            "checkpoint",
            "export",
            "job-1",
            "-o",
            tmp_path / "a.safetensors",
            "--url",
            serve(api).url,
        )
        assert "step 5 of job" in result.out
        assert said in result.err

    def test_a_file_of_torch_save_holds_weights_only(
        self, cli: Cli, url: str, tmp_path: Path
    ) -> None:
        import torch

        target = tmp_path / "model.pt"
        assert cli("checkpoint", "export", "job-1", "-o", target, "--url", url).code == 0
        loaded = torch.load(target, weights_only=True)
        assert loaded["weight"].tolist() == [1.0, 2.0]
        assert list(tmp_path.iterdir()) == [target], "litter"

    @pytest.mark.parametrize(
        ("tokens", "code", "said"),
        [
            (["-o", "model.bin"], 2, ".safetensors or .pt"),
            (["-o", "x.safetensors", "--step", "99"], 3, "no checkpoint"),
            (["-o", "/nonexistent/x.safetensors"], 74, "cannot be written"),
        ],
    )
    def test_what_cannot_be(
        self, cli: Cli, url: str, tokens: list[str], code: int, said: str
    ) -> None:
        result = cli("checkpoint", "export", "job-1", *tokens, "--url", url)
        assert result.code == code
        assert said in result.err
        assert result.err.count("\n") == 1


def test_what_is_not_as_committed_exits_74(cli: Cli, serve: Serve) -> None:
    api = Api(ONE)
    api.problem = "has SHA-256 00, committed was 11"
    result = cli("checkpoint", "verify", "job-1", "--step", "5", "--url", serve(api).url)
    assert result.code == 74
    assert "committed was 11" in result.out
    assert "step 5" in result.err


def test_a_request_that_nobody_answers_is_given_up(cli: Cli, serve: Serve) -> None:
    api = Api(ONE)
    api.saved_request = 0
    url = serve(api).url
    result = cli("checkpoint", "now", "job-1", "--wait-s", "0.1", "--url", url)
    assert result.code == 5
    assert "keeps trying" in result.err
    api.jobs["job-1"] = job("job-1", "alpha", "FAILED")
    result = cli("checkpoint", "now", "job-1", "--url", url)
    assert result.code == 4
    assert "saved no checkpoint" in result.err


def test_help_and_manual_explain_all_exit_codes_and_no_others() -> None:
    ends = {0, 1, EXIT_USAGE, EXIT_INTERRUPTED, *(kind.exit_code for kind in all_kinds())}
    ends.update(verdicts.EXIT_CODES.values())
    assert {int(code) for code in re.findall(r"^  (\d+) ", EPILOGUE, re.MULTILINE)} == ends
    pages = [page.read_text() for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))]
    (table,) = [page.split(CODES)[1].split("\n\n")[0] for page in pages if CODES in page]
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", table, re.MULTILINE)} == ends


def test_a_defect_does_not_look_like_a_job_that_failed(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(AsyncClient, "job", broken)
    result = cli("watch", "job-1")
    assert result.code == DistroMLError.exit_code
    assert "ZeroDivisionError: a defect" in result.err


@pytest.mark.integration
def test_help_lists_commands_exit_codes_and_variables(cli: Cli) -> None:
    out = cli("--help").out
    assert "Exit codes" in EPILOGUE
    assert "DISTROML_URL" in EPILOGUE
    for line in EPILOGUE.splitlines():
        assert line.strip() in out
    for heading, commands in _GROUPS.items():
        panel = out.partition(f"─ {heading} ─")[2].partition("╰")[0]
        for name in (target.partition(":")[2] for target in commands):
            assert f"│ {name} " in panel
            assert cli(name, "--help").code == 0
    for verb in ("list", "show", "verify", "now", "export", "import", "rm"):
        assert verb in cli("checkpoint", "--help").out
        assert cli("checkpoint", verb, "--help").code == 0


def test_spec_shows_every_field_and_gives_a_schema(cli: Cli) -> None:
    out = cli("spec").out
    for part in ("hyperparameters.lr", "above 0.0 to 1,000.0", "model_options.heads", "0.001"):
        assert part in out
    rows = {line.split()[0]: line for line in out.splitlines()}
    assert set(dict(field_types(JobSpec))) <= set(rows)
    assert "another job's committed checkpoint" in rows["init_from"]
    assert "JobSpec" in json.loads(cli("spec", "--json").out)["$defs"]
