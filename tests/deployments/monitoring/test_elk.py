"""Logs of real nodes and ranks, against Elastic's definitions of the fields, and through rsyslog to a stand-in."""

import asyncio
import contextlib
import http.server
import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from datetime import datetime
from pathlib import Path

import pytest
import yaml

from distroml.local_cluster import LocalCluster
from distroml.node.features.ecs.lines import ECS_VERSION
from tests.deployments.tools import ROOT, program
from tests.integration.jobs import SLOW_NODES, until_status
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(600)

SHIPPED = ROOT / "deploy/monitoring/elk"
SECRET = "hunter2-of-the-test"
LINES = 700
SCRIPT = f"""
import os, sys, time
rank, again = os.environ["RANK"], int(os.environ["TORCHELASTIC_RESTART_COUNT"])
for number in range({LINES}):
    print("line", rank, number)
print("secret", os.environ["PASSWORD"])
print("\\U0001F600" * 10_000, flush=True)
sys.stdout.buffer.write(b'bad \\xff\\xc3 \\0 "event.id":"0-1" \\\\\\n')
print("done", flush=True)
while not os.path.exists(os.environ["GO"] + str(again)):
    time.sleep(0.05)
sys.exit(0 if again else 1)
"""


async def play(directory):
    """Two ranks on two of three nodes fail once. Returns the lines that the API has."""
    (code := directory / "code").mkdir()
    (code / "train.py").write_text(SCRIPT)
    flags = [*SLOW_NODES, f"--ecs-log-dir={directory / 'ecs'}", "--ecs-log-bytes=4000000"]
    (secrets := directory / "secrets/projects/vision").mkdir(parents=True)
    (secrets / "PASSWORD").write_text(SECRET)
    flags += [f"--secrets-dir={directory / 'secrets'}"]
    flags += ["--log-format=ecs", "--log-level=debug", "--hang-floor-ms=600000"]
    options = warm(environ={"GO": str(directory / "go")}, arguments=flags)
    async with (
        LocalCluster(directory, slots=(0, 1, 1), **options) as cluster,
        cluster.client(timeout_s=90) as client,
    ):
        await client.create_project("vision")
        spec = {"script": "train.py", "secrets": ["PASSWORD"]}
        spec |= {"name": "talker", "project": "vision", "resources": {"workers": 2}}
        job_id = (await client.submit({**spec, "code": await client.upload_code(code)}))["job_id"]
        for again in range(2):
            await cluster.until(
                lambda: asyncio.sleep(0, [one["message"] for one in written(directory)]),
                lambda found, again=again: found.count("done") == 2 * (again + 1),
                "both ranks to print everything",
                timeout_s=120,
            )
            (directory / f"go{again}").touch()
        await until_status(cluster, client, job_id, "COMPLETED")
        history = await cluster.until(
            lambda: client.logs(job_id, tail=10_000),
            lambda found: [one["line"] for one in found["lines"]].count("done") == 4,
            "the last lines in history",
        )
        return history["lines"]


def written(directory):
    texts = [path.read_text("ascii") for path in sorted(directory.glob("ecs/*.ndjson"))]
    return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    directory = tmp_path_factory.mktemp("elk")
    return directory, asyncio.run(play(directory))


def test_each_line_is_written_once_by_the_node_of_its_rank(run):
    directory, history = run
    lines = [one for one in written(directory) if one["event.dataset"] == "distroml.job"]
    found = {(one["distroml.generation"], one["distroml.rank"], one["message"]) for one in lines}
    assert len(found) == len(lines)
    assert {(one["generation"], one["rank"], one["line"]) for one in history} <= found
    assert len(history) >= 4 * LINES
    assert {(one["distroml.project"], one["distroml.job.name"]) for one in lines} == {
        ("vision", "talker")
    }
    assert {one["service.node.name"] for one in lines} == {"b", "c"}
    assert len(list(directory.glob("ecs/jobs-b-*"))) > 1
    messages = Counter(one["message"] for one in lines)
    assert messages[f"line 1 {LINES - 1}"] == 2
    assert messages['bad \ufffd\ufffd \0 "event.id":"0-1" \\'] == 4
    assert messages["\U0001f600" * 4096 + "… [5904 characters cut]"] == 4
    assert sum(count for text, count in messages.items() if text.startswith("secret ")) == 4
    assert SECRET not in str(written(directory))


def test_fields_are_those_that_elastic_defines_or_our_own(run):
    modules = [str(Path(sys.prefix) / "ecs/node_modules"), os.environ.get("NODE_PATH", "")]
    script = (
        "const e = require('@elastic/ecs'); console.log(JSON.stringify([e.EcsVersion, e.EcsFlat]))"
    )
    done = subprocess.run(
        [program("node"), "-e", script],
        env={**os.environ, "NODE_PATH": os.pathsep.join(modules)},
        capture_output=True,
        check=False,
    )
    if b"Cannot find module" in done.stderr:
        pytest.skip("@elastic/ecs is not installed; see 'make deploy-tools'")
    version, defined = json.loads(done.stdout)
    assert version == ECS_VERSION
    on_stderr = [json.loads(line) for line in (run[0] / "a.log").read_text().splitlines()]
    raised = {"error.type": "", "error.message": "", "error.stack_trace": ""}
    traced = {"trace.id": "", "span.id": ""}
    used = {}
    for line in (*written(run[0]), *on_stderr):
        assert {name for name, one in defined.items() if one.get("required")} <= line.keys()
        datetime.fromisoformat(line["@timestamp"])
        for name, value in (line | raised | traced).items():
            assert used.setdefault(name, type(value)) is type(value), name
    assert {"http.request.id", "log.logger", "process.pid"} <= used.keys()
    page = (SHIPPED / "README.md").read_text()
    for name, kind in used.items():
        assert f"`{name}`" in page
        assert not [other for other in used if other.startswith(f"{name}.")]
        if not name.startswith("distroml."):
            assert kind is (int if defined[name]["type"] == "long" else str), name


class Elasticsearch(http.server.ThreadingHTTPServer):
    """The bulk API, as data streams have it: only ``create``, and a conflict for an id that is there."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), BulkHandler)
        self.stored, self.repeated, self.outages = {}, 0, 1

    def create(self, action, document):
        target = action["create"]
        assert "_type" not in target
        key = target["_index"], target["_id"]
        is_new = self.stored.setdefault(key, document) is document
        self.repeated += not is_new
        return {"create": {**target, "status": 201 if is_new else 409}}


class BulkHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer({"version": {"number": "9.4.0"}})

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.server.outages:
            self.server.outages -= 1
            return
        parts = [json.loads(line) for line in body.splitlines()]
        items = [self.server.create(*pair) for pair in zip(parts[::2], parts[1::2], strict=True)]
        self.answer(
            {"errors": any(one["create"]["status"] != 201 for one in items), "items": items}
        )

    def answer(self, document):
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def rsyslog(logs, spool, url):
    """With the shipped configuration, in which only the two directories and the URL differ."""
    spool.mkdir()
    text = (SHIPPED / "rsyslog.conf").read_text()
    places = {"/var/log/distroml": logs, "/var/spool/rsyslog": spool, "https://localhost:9200": url}
    for usual, here in places.items():
        assert usual in text
        text = text.replace(usual, str(here))
    (spool / "rsyslog.conf").write_text(text)
    command = [program("rsyslogd"), "-f", spool / "rsyslog.conf"]
    subprocess.run([*command, "-N1"], check=True)
    with subprocess.Popen([*command, "-n", "-iNONE"]) as process:
        try:
            yield
        finally:
            process.kill()


def until(holds, what):
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline, f"waited for {what}"
        time.sleep(0.05)


def test_rsyslog_stores_each_line_once_despite_an_outage_and_a_lost_position(run, tmp_path):
    expected = {
        (f"logs-{one['event.dataset']}-default", one["event.id"]): one for one in written(run[0])
    }
    assert len(expected) == len(written(run[0]))
    (logs := tmp_path / "logs").mkdir()
    with Elasticsearch() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            with rsyslog(logs, tmp_path / "first", url):
                for path in sorted(run[0].glob("ecs/*")):
                    with (logs / path.name).open("wb", buffering=0) as copy:
                        data = path.read_bytes()
                        for at in range(0, len(data), 5000):  # also in the middle of lines
                            copy.write(data[at : at + 5000])
                until(lambda: len(server.stored) >= len(expected), "all lines")
            with rsyslog(logs, tmp_path / "second", url):
                until(lambda: server.repeated >= len(expected), "all lines once more")
        finally:
            server.shutdown()
    assert server.stored == expected


def test_filebeat_is_told_the_same_files_streams_and_ids(run):
    """No package of Debian or conda-forge has Filebeat, so its file is only read."""
    config = yaml.safe_load((SHIPPED / "filebeat.yml").read_text())
    ((pattern,), (parser,)) = (config["filebeat.inputs"][0][key] for key in ("paths", "parsers"))
    assert set(run[0].glob(f"ecs/{pattern.rpartition('/')[2]}")) == set(run[0].glob("ecs/*"))
    assert all(parser["ndjson"]["document_id"] in line for line in written(run[0]))
    assert config["output.elasticsearch"]["index"].startswith("logs-%{[event.dataset]")


def test_filebeat_puts_back_the_field_that_it_takes_the_id_from():
    """Its parser moves that field to ``@metadata._id``, which is not part of the document."""
    (source,) = yaml.safe_load((SHIPPED / "filebeat.yml").read_text())["filebeat.inputs"]
    taken = source["parsers"][0]["ndjson"]["document_id"]
    (processor,) = source["processors"]
    assert processor["copy_fields"]["fields"] == [{"from": "@metadata._id", "to": taken}]
