"""Registering, verifying, preparing and opening datasets as users do, on three real nodes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import distroml
from chaos.object_proxy import Asked, Harm
from distroml.cli.commands.datasets.text import describe_progress
from distroml.client import Client, Json
from distroml.common.missing_packages import FOR_TRAINING
from distroml.errors import InvalidDataset, InvalidRequest, NotFound
from distroml.local_cluster import LocalCluster
from distroml.sdk.registry import DatasetRegistry
from tests.cli.conftest import Cli, finish, program
from tests.cli.conftest import cli as cli
from tests.integration.dataset_jobs import Bucket
from tests.integration.jobs import SLOW_NODES
from tests.runtime.datasets.samples import number_of, write_dataset
from tests.runtime.datasets.tasks.ranks import write_documents, write_tokenizer
from tests.runtime.storage.stores.object_server import CREDENTIALS, object_server
from tests.warm.client import warm

pytestmark = pytest.mark.slow

WAIT_S = 120
HANG_S = 10
FLAGS = [*SLOW_NODES, "--hang-floor-ms=3000", f"--hang-ceiling-ms={HANG_S * 1000}"]
ROOT = Path(distroml.__file__).parent.parent

CLEANING = """\
import os, pathlib, random

def keep(sample):
    fuse = pathlib.Path({fuse!r})
    if sample["n"] == 150 and fuse.exists():
        fuse.unlink()
        os.kill(os.getpid(), 9)
    return [sample] * random.randrange(3)
"""
IN_A_JOB = """\
import distroml, signal

own, named, other = distroml.dataset(), distroml.dataset("wiki"), distroml.dataset("numbers@1")
assert own.members[0].lanes == named.members[0].lanes
print("got", own.members[0].name, named.members[0].name, own[7]["n"], len(other), other[3]["number"])
signal.pause()
"""


class Counting(Bucket):
    """Counts the reads of each file, and refuses those from ``away_from`` on."""

    def __init__(self, upstream: str) -> None:
        self.reads: Counter[int] = Counter()
        self.away_from = 10**6
        super().__init__(upstream)

    def harm_of(self, asked: Asked) -> Harm | None:
        if found := re.search(r"/part-(\d+)\.jsonl", asked.target):
            if int(found[1]) >= self.away_from:
                return Harm(answer=(503, "SlowDown"))
            self.reads[int(found[1])] += 1
        return None


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    options = warm(nodes=3, slots=1, arguments=FLAGS, environ=CREDENTIALS)
    nodes = LocalCluster(tmp_path_factory.mktemp("nodes"), **options)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield runner.run(nodes.__aenter__())
        runner.run(nodes.__aexit__())


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls) as client:
        yield client


@pytest.fixture(scope="module")
def shared(client: Client, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has the files of the datasets ``wiki`` and ``numbers``."""
    place = tmp_path_factory.mktemp("shared")
    wiki = write_documents(place / "wiki", 200, 10)
    numbers = write_dataset("jsonl", place / "numbers é", samples=40, files=20)
    done(client, client.add_dataset("wiki", wiki, chunk_bytes=256, workers=1))
    done(client, client.add_dataset("numbers", numbers, workers=1))
    return place


@pytest.fixture(autouse=True)
def _at_home(
    cli: Cli, cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"DISTROML_URL": ",".join(cluster.urls), **CREDENTIALS}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("DISTROML_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    monkeypatch.chdir(tmp_path)


def done(client: Client, task: Json) -> Json:
    task = client.wait_for_dataset(task["job_id"], WAIT_S)
    assert task["status"] == "done", task["reason"]
    return task


def until(client: Client, job_id: str, holds: Callable[[Json], Any], what: str) -> Json:
    ends_s = time.monotonic() + WAIT_S
    while not holds(job := client.job(job_id)):
        assert time.monotonic() < ends_s, f"waited for {what}: {job}"
        time.sleep(0.1)
    return job


def test_a_broken_line_fails_at_once_or_is_left_out_and_a_replaced_file_is_found(
    cli: Cli, client: Client
) -> None:
    Path("notes").mkdir()
    Path("notes/a.jsonl").write_text('{"text": "one\\u001b[2J\\ntwo"}\n{broken\n{"text": "3"}\n')
    refused = cli("dataset", "add", "notes", "notes", "--workers", 1, "--json")
    task = json.loads(refused.out)
    assert (refused.code, task["status"]) == (1, "failed")
    assert re.fullmatch(r"a\.jsonl, line 2: .* --on-error skip\.", task["reason"])
    assert client.job(task["job_id"])["restarts"] == 0
    assert f"has failed: {task['reason']}" in cli("dataset", "ls").err

    added = cli("dataset", "add", "notes", "notes", "--workers", 1, "--on-error", "skip")
    assert added.code == 0
    assert added.out.startswith("notes@1: 1 file, 2 samples, ")
    assert "Left out (1 broken sample):\n  a.jsonl, line 2: " in added.err
    listed = cli("dataset", "ls")
    assert re.search(rf"notes@1 +default +jsonl +1 +2 .* {Path.cwd()}/notes\n", listed.out)
    assert "notes" not in listed.err
    assert "  text  string\nLeft out (1 broken sample):" in cli("dataset", "show", "notes").out
    assert "  text  one\ufffd[2J\n        two\n" in cli("dataset", "sample", "notes@1").out
    assert cli("dataset", "sample", "notes", "--at", 1).out.startswith("#1 (a.jsonl")

    Path("notes/a.jsonl").write_text(Path("notes/a.jsonl").read_text().replace("3", "4"))
    changed = cli("dataset", "verify", "notes@1", "--workers", 1)
    assert changed.code == 1
    assert "Replaced: a.jsonl." in changed.err
    assert [cli("dataset", "rm", "notes@1").code for _ in range(2)] == [0, 3]


def test_an_image_folder_shows_its_classes(cli: Cli, client: Client, tmp_path: Path) -> None:
    done(client, client.add_dataset("pets", write_dataset("images", tmp_path, 4, 2), workers=1))
    assert "\nClasses: part-00000, part-00001\n" in cli("dataset", "show", "pets").out


def test_prepare_writes_the_same_on_all_nodes_with_a_kill_as_on_one(
    cli: Cli, client: Client, shared: Path
) -> None:
    write_tokenizer(Path("tok.json").absolute())
    Path("cleaning.py").write_text(CLEANING.format(fuse=str(shared / "fuse")))
    line = "dataset prepare wiki@1 --tokenizer tok.json --context 7 --transform cleaning:keep --lot-bytes 1KB"
    alone = cli(*line.split(), "--as", "alone", "--workers", 1)
    assert alone.code == 0, alone.err
    assert re.match(r"alone@1: \d+ files, \d+ samples, .* of tokens\n", alone.out)

    (shared / "fuse").touch()
    task = json.loads(cli(*line.split(), "--as", "killed", "--to", "out", "--json").out)
    job = client.job(task["job_id"])
    assert (job["restarts"], job["world_size"]) == (1, 3)
    assert "init_process_group" not in job["reason"]
    assert task["dataset"]["digest"] == client.dataset("alone")["digest"]
    (first,) = (shared / "wiki/.distroml/prepared").glob("alone-*")
    written = [{one.name: one.read_bytes() for one in at.iterdir()} for at in (first, Path("out"))]
    assert written[0] == written[1]
    assert distroml.dataset("killed")[0]["tokens"].shape == (8,)


def test_datasets_open_outside_of_a_job(shared: Path) -> None:
    mix = distroml.dataset({"wiki@1": 0.7, "numbers": 0.3}, transform=lambda one: one["text"])
    assert [(one.name, one.weight) for one in mix.members] == [("wiki@1", 0.7), ("numbers@1", 0.3)]
    assert (len(mix), mix[0]) == (240, "w0 w1 w2")
    assert distroml.dataset(shared / "wiki", chunk_bytes=256).digest == mix.members[0].index.digest
    Path("local").mkdir()
    with pytest.raises(NotFound, match=r"no dataset 'local'.* write './local'"):
        distroml.dataset("local")


def test_datasets_open_in_a_job_through_its_node(cli: Cli, client: Client, shared: Path) -> None:
    Path("train.py").write_text(IN_A_JOB)
    spec = {"script": "python train.py", "dataset": "wiki", "code": client.upload_code(".")}
    job_id = client.submit(spec | {"standby": False})["job_id"]
    line = "got wiki@1 wiki@1 7 40 3"
    until(client, job_id, lambda _: line in json.dumps(client.logs(job_id)), "its line")
    node = client.job(job_id)["workers"][0]["node"]
    placed = cli("dataset", "placement", "wiki", "--job", job_id)
    assert re.search(rf"\n{node} +10 .* 0\n", placed.out), placed.err
    listed = cli("dataset", "placement", "wiki", "--job", job_id, "--host", node)
    assert re.search(r"\n009\.jsonl +20 ", listed.out)
    client.cancel(job_id)


def test_the_registry_gives_every_file_to_one_rank(
    cluster: LocalCluster, client: Client, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = DatasetRegistry(coordinator_url=cluster.urls[0].removeprefix("http://"))
    place = shared / "numbers é"
    files = sorted(map(str, place.iterdir()))
    of_hosts = [registry.get_shard("numbers", worker_rank=rank, epoch=0) for rank in range(3)]
    assert sorted(file for share in of_hosts for file in share) == files
    of_b = client.dataset_placement("numbers", host="b")["files"]
    assert sorted(of_hosts[1]) == sorted(str(place / file["name"]) for file in of_b)
    later = registry.get_shard("numbers", worker_rank=1, epoch=1)
    assert later != of_hosts[1]
    assert sorted(later) == sorted(of_hosts[1])
    with pytest.raises(InvalidRequest, match="below 3, which is the number of hosts"):
        registry.get_shard("numbers", worker_rank=3)

    options: Json = {"path": place, "format": "jsonl", "shard_size": 5, "shuffle": False}
    with pytest.raises(InvalidDataset, match="have 40 samples, and total_samples says 41"):
        registry.register("grouped", total_samples=41, **options)
    assert registry.register("grouped", total_samples=40, **options)["reference"] == "grouped@1"
    monkeypatch.setenv("WORLD_SIZE", "6")
    shares = [registry.get_shard("grouped", worker_rank=rank, epoch=rank) for rank in range(6)]
    assert sorted(shares) == [*(files[at : at + 3] for at in range(0, 15, 3)), files[15:]]
    assert registry.get_shard("grouped", worker_rank=0, world_size=1) == files

    done(client, client.add_dataset("odd", place, filter="number in [1, 3]", workers=1))
    with pytest.warns(UserWarning, match="odd@1 has .* a filter, and get_shard gives whole files"):
        assert set(files[:2]) <= set(registry.get_shard("odd", worker_rank=0, world_size=1))


def test_the_command_line_needs_no_numpy(shared: Path, tmp_path: Path) -> None:
    hidden = f"import sys; sys.modules.update(dict.fromkeys({sorted(FOR_TRAINING)}))"
    calls = "[run(['dataset', *line.split()]) for line in ('ls', 'sample wiki --random', 'placement wiki')]"
    source = f"{hidden}; from distroml.cli.main import run; sys.exit(max({calls}))"
    ran = subprocess.run([sys.executable, "-c", source], capture_output=True, timeout=WAIT_S)
    assert ran.returncode == 0, ran.stderr


def test_a_registration_outlasts_ctrl_c_a_store_that_is_away_and_a_lost_node(
    cli: Cli, cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    """The last test, since a node stays away."""
    local = write_dataset("jsonl", tmp_path / "big", samples=192, files=96)
    with object_server() as server, contextlib.closing(Counting(server)) as bucket:
        url, bucket.away_from = bucket.put(local), 70
        adding = program("dataset", "add", "big", url)
        assert adding.stderr is not None
        job_id = adding.stderr.readline().split()[-1]
        job = until(
            client,
            job_id,
            lambda job: any(one["data_waiting_s"] > HANG_S + 2 for one in job["workers"]),
            "a wait that is longer than a hang",
        )
        assert job["restarts"] == 0
        assert re.match(
            r"\d\d %, .* of 96 files, \d workers?; waiting for the store", describe_progress(job)
        )
        adding.send_signal(signal.SIGINT)
        left = finish(adding)
        assert (left.code, f"'distroml cancel {job_id}'" in left.err) == (130, True)

        def lots() -> int:
            return sum(one["path"].endswith(".lot") for one in client.files(job_id)["files"])

        until(client, job_id, lambda _: lots() == 4, "four lots")
        cluster.nodes[
            next(one["node"] for one in job["workers"] if one["data_problem"])
        ].power_off()
        until(client, job_id, lambda job: job["restarts"], "the loss to be noticed")
        bucket.away_from = 96
        version = done(client, {"job_id": job_id})["dataset"]
        assert version["digest"] == distroml.dataset(local).digest
        not_once = {file: bucket.reads[file] for file in range(1, 60) if bucket.reads[file] != 1}
        assert not_once == {}, [one["line"] for one in client.logs(job_id)["lines"]]

        prepared = cli("dataset", "prepare", "big", "--as", "copy")
        assert prepared.out.startswith("copy@1: 1 file, 192 samples"), prepared.err
        assert list(map(number_of, distroml.dataset("copy"))) == list(range(192))
        (shard,) = DatasetRegistry().get_shard("copy", worker_rank=0, world_size=1)
        assert re.fullmatch(r"s3://[\w-]+/big/\.distroml/prepared/copy-\w+/[\w-]+\.jsonl", shard)
        before = bucket.reads.total()
        assert cli("dataset", "verify", "big").out.endswith("nothing has changed.\n")
        assert bucket.reads.total() == before + 96
