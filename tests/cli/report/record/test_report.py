"""``distroml report`` finds a run's records, tells its story, and writes its page."""

import json
import os

import msgspec
import pytest
from aiohttp import web

from distroml.cli.report.record import finding, liveness, places
from distroml.cli.report.record.format import Ending, StateUse, tag_of
from tests.cli.report.record.samples import (
    JOB_ID,
    LOG,
    PATH,
    START,
    incident,
    job,
    log,
    record,
    store,
)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Run in an empty folder, with a page that is the JSON of its records."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("distroml.cli.commands.report.page_of", msgspec.json.encode)
    return places.home(os.environ) / places.RECORDS


def words(result):
    assert max(map(len, result.out.splitlines())) <= 100
    return " ".join(result.out.split())


def page(folder):
    (file,) = folder.glob("*.html")
    return json.loads(file.read_text().splitlines()[0])


def test_the_last_run_is_told_with_whole_verdicts_and_gets_a_private_page(cli, home, tmp_path):
    store(home, record(script="older.py", started_at=START - 1), "older")
    killed = incident(evidence=[*(f"Fact {number}." for number in range(30)), "\x1b[2J " + "x " * 90])  # fmt: skip
    said = [(START, ["recovering: rank 1 on", "  host b was killed"]), (START, ["a notice"])]
    store(home, record(incidents=[killed], said=[*said, (START + 50, ["train.py closes"])]))
    result = cli("report")
    text = words(result)
    assert "train.py completed after step 60" in text
    assert "Fact 29." in text
    assert "a notice" in text
    assert not [word for word in ("older.py", "\x1b", "recovering", "closes") if word in text]
    assert cli("report").out == result.out
    (file,) = tmp_path.glob("*.html")
    assert file.name in text
    assert file.stat().st_mode & 0o777 == 0o600


def test_the_last_run_is_found_wherever_its_record_lies(cli, home, tmp_path):
    store(home, record(script="other.py", started_at=START + 1), "other")
    path = store(root := tmp_path / "logs/none_k2f8x1qa", record())
    last = places.Last(run=tag_of("one"), places=[str(root)])
    (home / places.LAST).write_bytes(msgspec.json.encode(last))
    for what in ([], ["logs"], [root], [path]):
        assert "train.py completed" in words(cli("report", *what))
    assert "other.py completed" in words(cli("report", tag_of("other")))
    path.rename("copy.json")
    assert "train.py completed" in words(cli("report", "copy.json"))
    gone = cli("report")
    assert (gone.code, gone.out) == (3, "")
    assert f"no longer in {root}" in gone.err


@pytest.mark.parametrize("what", [[], ["./"], ["./absent"]])
def test_without_a_record_it_says_how_to_get_one(cli, what):
    result = cli("report", *what)
    assert result.code == 3
    assert "Each run of distroml-run leaves one" in result.err


@pytest.mark.parametrize(
    ("change", "code", "problem"),
    [
        (lambda data: data[:200], 74, "is damaged"),
        (lambda data: data.replace(b'"step"', b'"stop"'), 74, "is damaged"),
        (lambda data: data.replace(b'record":1', b'record":2'), 74, "has format 2"),
        (lambda data: b"{}", 2, "is not the record of a run"),
    ],
)
def test_a_file_that_cannot_be_read_is_named_with_the_reason(cli, home, change, code, problem):
    path = store(home, record())
    path.write_bytes(change(path.read_bytes()))
    result = cli("report")
    assert result.code == code
    assert f"{path} {problem}" in result.err
    store(home, record(host="b"))
    result = cli("report")
    assert "completed" in result.out
    assert problem in result.err


@pytest.mark.parametrize(
    ("launcher", "fate", "text"),
    [
        ({"process": liveness.identity(os.getpid())}, "running", "train.py is still running"),
        ({"due_at": 2 * START}, "running", "train.py is still running"),
        ({}, "silent", "the launcher ended without a word, and was last heard at"),
        ({"ending": Ending(at=START, outcome="was ended by SIGINT")}, "ended", "train.py was ended by SIGINT"),
        ({"ending": Ending(at=START, reason="its node has ended")}, "ended", ": its node has ended."),
    ],
)  # fmt: skip
def test_an_unfinished_run_is_told_as_such(cli, home, tmp_path, launcher, fate, text):
    store(home, record(job("RUNNING"), **{"ending": None} | launcher))
    assert text in words(cli("report"))
    (run,) = json.loads(cli("--json", "report").out)["runs"]
    assert run["fate"] == fate
    assert run["remark"] == page(tmp_path)[0]["remark"] != ""


def test_a_run_that_ended_before_it_had_a_job_is_told_with_its_error(cli, home):
    early = record(ending=Ending(at=START, reason="no quorum"))
    store(home, msgspec.structs.replace(early, job_id="", responses={}))
    text = words(cli("report"))
    assert "train.py has started no ranks" in text
    assert ": no quorum." in text


def test_several_hosts_give_one_report_with_all_that_any_has_seen(cli, tmp_path):
    first = incident(summary="the whole verdict", cause={"last_lines": ["output"]})
    said = [(START, ["all say this"]), (START, ["only a says this"])]
    lost = record(job("RUNNING"), [first], ending=None, said=said, output=log("1", "3"))
    store(tmp_path / "logs/x_aaaaaaaa", lost)
    stripped = [incident(summary="what remains of it"), incident(2, "host a was lost")]
    survivor = record(incidents=stripped, host="b", said=said[:1], output=log("2"))
    store(tmp_path / "logs/x_bbbbbbbb", survivor)
    text = words(cli("report", "logs/x_aaaaaaaa"))
    for part in ("completed", "the whole verdict", "host a was lost", "on a: only a says this"):
        assert part in text
    assert "On a, the launcher ended without a word" in text
    assert text.count("all say this") == 1
    (whole,) = page(tmp_path)
    assert [line["line"] for line in whole["responses"][LOG]["json"]["lines"]] == ["1", "2", "3"]


def store_chain(folder, *runs):
    for number, (from_step, step) in enumerate(runs, 1):
        use = StateUse(directory="d", number=number, from_step=from_step)
        ending = Ending(at=START, outcome="was ended by SIGTERM")
        times = {"started_at": START + 100 * number, "heard_at": START + 100 * number + 30}
        run = record(job("RUNNING", step=step), state=use, ending=ending, **times)
        store(folder / "records", run, str(number))


def test_runs_that_continued_one_state_form_one_story(cli, tmp_path):
    store_chain(tmp_path / "state", (None, 5), (None, 38), (40, 90), (80, 0), (80, 100))
    text = words(cli("report", "state"))
    assert "4 runs continued one state up to step 100, in 2 min 0 s" in text
    assert "10 steps repeated" in text
    spans = ["steps 0 to 40", "steps 40 to 90", "steps 80 to 80", "steps 80 to 100"]
    assert sorted(spans, key=text.index) == spans
    assert [run["state"]["number"] for run in page(tmp_path)] == [2, 3, 4, 5]


def test_a_long_chain_is_bounded_and_says_so(cli, tmp_path, monkeypatch):
    monkeypatch.setattr(finding, "MAX_RUNS", 12)
    store_chain(tmp_path / "state", (None, 1), *((step, step + 1) for step in range(1, 15)))
    text = words(cli("report", "state"))
    assert "12 runs continued one state" in text
    assert "earlier runs, which are not counted" in text
    assert text.count("from the state of step") == finding.MAX_DETAILED
    assert len(page(tmp_path)) == 12


def test_the_page_replaces_no_other_file(cli, home, tmp_path):
    store(home, record())
    path = tmp_path / os.path.basename(json.loads(cli("--json", "report").out)["page"])
    path.write_text("mine")
    assert f"{path.stem}-2.html" in cli("report").out
    refused = cli("report", "--output", path)
    assert (refused.code, path.read_text()) == (2, "mine")
    assert [cli("report", "--output", "page.html").code for _ in range(2)] == [0, 0]
    assert cli("report", "--output", "absent/page.html").code == 74


def test_a_job_of_an_older_node_is_reported_without_its_secrets(cli, serve, tmp_path):
    spec = {"script": "python train.py --token of-the-job", "env": {"COLOUR": "private"}}
    failed = job("FAILED", spec=spec, incidents=1, reason="worker 1 on node b failed")
    cause = {"traceback": "Traceback\nValueError: of-the-job"}
    old = incident(reason=failed["reason"], next_generation=None, cause=cause)
    del old["verdict"]
    bodies = {
        "/api/jobs": {"jobs": [failed], "next_cursor": None},
        PATH: failed,
        f"{PATH}/incidents": {"incidents": [old]},
        f"{PATH}/metrics": {"names": ["a curve"]},
    }

    async def answer(request):
        if "times" in request.query:
            return web.json_response({"type": "/problems/invalid-request"}, status=400)
        return web.json_response(bodies.get(request.path, {}), status=200 if request.path in bodies else 404)  # fmt: skip

    result = cli("--url", serve(answer).url, "report", JOB_ID)
    assert "rank 1 on node b failed Traceback ValueError: ***" in words(result)
    assert "The page lacks the job's timeline" in result.err
    kept = json.dumps(page(tmp_path))
    assert "&times=true" in kept
    assert not [word for word in ("of-the-job", "--token", "private") if word in kept]
