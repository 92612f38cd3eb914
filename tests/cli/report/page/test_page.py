"""What goes into the file of a report. tests/dashboard/test_report.py opens it in a browser."""

from __future__ import annotations

import json
import time
from html.parser import HTMLParser

import msgspec
import pytest

from distroml.cli.report.page import contents, requests
from distroml.cli.report.page.contents import runs_of
from distroml.cli.report.page.html import page_of
from distroml.cli.report.record.format import Answer, Launcher, Record
from distroml.http.services import LogLine
from distroml.spec import JobSpec
from tests.builders import fail
from tests.cli.report.page.records import HOSTILE, record_of
from tests.http.node import MemoryNode, metric, served

AT = "2026-01-01T00:00:00.000Z"


class Elements(HTMLParser):
    """The text of each element of a page, by tag and id."""

    def __init__(self, page: bytes) -> None:
        super().__init__()
        self.texts: list[list[str]] = []
        self.feed(page.decode())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.texts.append([dict(attrs).get("id") or tag, ""])

    def handle_data(self, data: str) -> None:
        if self.texts:
            self.texts[-1][1] += data


def launcher(host: str, *said: tuple[float, list[str]]) -> Launcher:
    return Launcher(host=host, started_at=0.0, heard_at=0.0, said=list(said))


def test_nothing_that_a_job_prints_leaves_the_data() -> None:
    text = HOSTILE + "\ud800"
    plain = Elements(page_of([Record(job_id="", recorded_at=AT)]))
    hostile = Elements(page_of([Record(job_id="", recorded_at=AT, remark=text)]))
    assert [name for name, _ in hostile.texts] == [name for name, _ in plain.texts]
    assert json.loads(dict(hostile.texts)["contents"])["runs"][0]["remark"] == text


def test_a_message_of_several_hosts_is_shown_once_each_time() -> None:
    lost = ["rank 1 was killed"]
    launchers = [
        launcher("a", (1.0, lost), (3.0, lost)),
        launcher("b", (1.5, lost), (2.0, ["own"])),
    ]
    (run,) = runs_of([Record(job_id="", recorded_at=AT, launchers=launchers)])
    said = [(message["hosts"], message["lines"]) for message in run["said"]]
    assert said == [(["a", "b"], lost), (["b"], ["own"]), (["a"], lost)]


def test_the_job_alone_suffices_for_an_answer_to_each_request() -> None:
    responses = {"/api/jobs/j": Answer(200, {}), "/api/jobs/j/timeline": Answer(503, {})}
    (run,) = runs_of([Record(job_id="j", recorded_at=AT, responses=responses)])
    assert set(requests.story_requests("j")) < set(run["responses"])
    assert {answer["status"] for answer in run["responses"].values()} == {200}


def test_the_specification_is_shown_exactly_and_without_defaults() -> None:
    written = {"name": "big", "resources": {"workers": 3}, "params": {"seed": 2**63 - 1}}
    spec = msgspec.json.decode(msgspec.json.encode(msgspec.convert(written, JobSpec)))
    responses = {"/api/jobs/j": Answer(200, {"spec": spec})}
    (run,) = runs_of([Record(job_id="j", recorded_at=AT, responses=responses)])
    assert json.loads(run["specification"]) == written


async def test_a_big_job_keeps_its_loss_and_the_output_before_its_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("FIRST_LINES", "LAST_LINES", "FAILURE_LINES", "MAX_METRICS"):
        monkeypatch.setattr(requests, name, 2)
    monkeypatch.setattr(contents, "MAX_RUNS_IN_FULL", 1)
    node = MemoryNode()
    node.register("a")
    node.run(job_id := node.submit())
    node.apply(fail(job_id, 1))
    middle = time.time()
    lines = [
        LogLine(generation=1, rank=0, at=middle + 100 * (number - 9.5), line=str(number))
        for number in range(20)
    ]
    node.history.add(job_id, *lines, metric(1, a=1.0, b=2.0, train_loss=3.0))
    async with served(node) as api:
        record = await record_of(api, job_id)
    older, newest = (list(run["responses"].values())[-2:] for run in runs_of([record, record]))
    curves, log = (answer["json"] for answer in newest)
    assert (curves["names"], curves["names_complete"]) == (["a", "train_loss"], False)
    assert [line["line"] for line in log["lines"]] == ["0", "1", "8", "9", "18", "19"]
    assert [line["line"] for line in log["lines"] if "follows_gap" in line] == ["8", "18"]
    assert (log["dropped_lines"], log["complete"]) == (14, False)
    del record.responses[f"/api/jobs/{job_id}/timeline"]
    bare = runs_of([record])[0]["responses"][f"/api/jobs/{job_id}/timeline"]["json"]
    assert [failure["number"] for failure in bare["failures"]] == [1]
    assert (older[0]["json"]["series"], older[1]["json"]["lines"]) == ([], [])
