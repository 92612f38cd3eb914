"""``distroml replay`` as users call it, on the jobs of two real nodes with accounts."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distroml.client import Client, Json
from distroml.local_cluster import LocalCluster
from tests.cli.conftest import Cli, program
from tests.cli.conftest import cli as cli
from tests.integration import replayed
from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, long_spec
from tests.warm.client import ROOT, warm

pytestmark = pytest.mark.slow

WAIT_S = 300
FLAGS = [*SLOW_NODES, "--hang-floor-ms", "300000"]
ROUNDS = {"sync_every_n_steps": 4}
POISONED = 41


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    environ = {"ON_A_NODE": "1", "DISTROML_SECRET_KEY": "of-the-nodes"}
    options = warm(nodes=2, slots=2, arguments=FLAGS, auth=True, environ=environ)
    nodes = LocalCluster(tmp_path_factory.mktemp("nodes"), **options)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield runner.run(nodes.__aenter__())
        runner.run(nodes.__aexit__())


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls, token=cluster.token) as client:
        yield client


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("code")
    (directory / "nets").mkdir()
    shutil.copy(replayed.__file__, directory / "nets" / "tiny.py")
    return directory


@pytest.fixture(autouse=True)
def _at_home(
    cli: Cli, cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_URL", ",".join(cluster.urls))
    monkeypatch.setenv("DISTROML_TOKEN", cluster.token)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)


class Jobs:
    def __init__(self, client: Client, code: Path) -> None:
        self.client, self._code = client, code

    def submit(self, adapter: str | None = "Plain", workers: int = 3, **fields: Any) -> str:
        spec: Json = {
            "resources": {"workers": workers},
            "hyperparameters": {"batch_size": 12, "optimizer": "adamw"},
            "checkpointing": {"every_n_steps": 4, "keep_last": 10},
            "steps": 14,
        }
        if adapter:
            code = self.client.upload_code(self._code)
            spec |= {"entrypoint": f"nets.tiny:{adapter}", "code": code}
        return self.client.submit(spec | fields)["job_id"]

    def run(self, *args: Any, status: str = "COMPLETED", **fields: Any) -> str:
        job = self.client.wait(self.submit(*args, **fields), WAIT_S)
        assert job["status"] == status, job["reason"]
        return job["job_id"]

    def losses(self, job_id: str) -> dict[int, float]:
        [series] = self.client.metrics(job_id, name="loss")["series"]
        values = [math.nan if one is None else one for one in series["values"]]
        return dict(zip(series["steps"], values, strict=True))

    def first_nan(self, job_id: str) -> int:
        return min(step for step, loss in self.losses(job_id).items() if math.isnan(loss))

    def at_step(self, job_id: str, step: int) -> Json:
        deadline = time.monotonic() + WAIT_S
        while (job := self.client.job(job_id))["step"] < step or job["status"] != "RUNNING":
            assert time.monotonic() < deadline, f"waited for step {step}: {job}"
            time.sleep(0.1)
        return job


@pytest.fixture(scope="module")
def jobs(client: Client, code: Path) -> Jobs:
    return Jobs(client, code)


@pytest.fixture(scope="module")
def plain(jobs: Jobs) -> str:
    return jobs.run()


def replay(cli: Cli, job_id: str, step: int, *options: object, code: int = 0) -> Json:
    done = cli("replay", job_id, "--step", step, "--json", *options)
    assert done.code == code, done.out + done.err
    report: Json = json.loads(done.out)
    return report


def debug(job_id: str, step: int, typed: str) -> str:
    process = program("replay", job_id, "--step", step, "--pdb", stdin=subprocess.PIPE)
    out, err = process.communicate(typed, timeout=WAIT_S)
    assert "(Pdb)" in out, out + err
    return out


# --- the proof -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"adapter": None, "evaluate_every_n_steps": 3}, id="built-in"),
        pytest.param({"distributed": {"strategy": "zero"}, "precision": "fp16"}, id="zero"),
        pytest.param(
            {
                "distributed": {"strategy": "fsdp"},
                "checkpointing": {"every_n_steps": 4, "keep_last": 9, "compression": "zstd"},
            },
            id="fsdp",
        ),
        pytest.param({"distributed": {"strategy": "pipeline"}}, id="pipeline"),
        pytest.param({"distributed": {"strategy": "tensor"}, "workers": 2}, id="tensor"),
        pytest.param({"distributed": {"strategy": "local_sgd", **ROUNDS}}, id="local_sgd"),
        pytest.param({"distributed": {"strategy": "diloco", **ROUNDS}}, id="diloco"),
        pytest.param({"distributed": {"strategy": "parameter_server"}}, id="parameter_server"),
        pytest.param({"compression": {"method": "topk"}}, id="topk"),
        pytest.param({"adapter": "Loaded"}, id="loaders"),
    ],
)
def test_losses_and_states_are_those_of_the_job(cli: Cli, jobs: Jobs, fields: Json) -> None:
    job_id = jobs.run(**fields)
    kept = [one["step"] for one in jobs.client.checkpoints(job_id)["checkpoints"]]
    report = replay(cli, job_id, 14, "--from", kept[0])
    assert (report["verdict"], report["compared_losses"]) == ("matched", 14 - kept[0])
    assert report["compared_states"] == kept[1:]
    assert report["loss"] == repr(jobs.losses(job_id)[14])
    assert report["not_finite"] is None


def test_a_step_within_a_round_of_local_steps(cli: Cli, jobs: Jobs) -> None:
    job_id = jobs.run(
        distributed={"strategy": "local_sgd", **ROUNDS}, params={"poisoned": POISONED}
    )
    report = replay(cli, job_id, jobs.first_nan(job_id), "--from", 0)
    assert (report["verdict"], report["not_finite"]["sample"]["index"]) == ("matched", POISONED)


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline", "local_sgd"])
def test_replay_names_the_step_with_a_non_finite_gradient(
    cli: Cli, jobs: Jobs, strategy: str
) -> None:
    rounds = ROUNDS if strategy == "local_sgd" else {}
    job_id = jobs.run("SteepRoot", 2, distributed={"strategy": strategy, **rounds})
    assert jobs.first_nan(job_id) == 7
    assert replay(cli, job_id, 7)["summary"][-1].endswith("look there with --step 6.")


def test_replay_starts_at_the_newest_checkpoint_and_changes_nothing(
    cli: Cli, jobs: Jobs, plain: str
) -> None:
    def known() -> list[Any]:
        client = jobs.client
        return [client.job(plain), client.checkpoints(plain), client.metrics(plain)]

    before = known()
    start = max(one["step"] for one in before[1]["checkpoints"] if one["step"] < 11)
    done = cli("replay", plain, "--step", 11)
    assert done.code == 0
    assert f"from the checkpoint of step {start}." in done.err
    assert "runs on this machine, with your rights" in done.err
    assert done.out.splitlines() == [
        f"MATCHES the recorded run bit for bit: the loss of {11 - start} steps.",
        f"Step 11 has the loss {jobs.losses(plain)[11]!r}.",
        "Nothing in it is NaN or infinite.",
    ]
    assert known() == before
    assert not os.listdir()


def test_a_running_job_after_kills(cli: Cli, jobs: Jobs, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    gate.write_text("6")
    job_id = jobs.submit("Gated", env={"GATE": str(gate)}, distributed={"strategy": "zero"})
    for worker in jobs.at_step(job_id, 6)["workers"]:
        os.kill(worker["pid"], signal.SIGKILL)
    gate.write_text("10")
    job = jobs.at_step(job_id, 10)
    report = replay(cli, job_id, 10, "--from", 0)
    assert (job["restarts"] > 0, report["compared_losses"]) == (True, 10)
    jobs.client.cancel(job_id)


@pytest.mark.parametrize("weights_only", [False, True])
def test_a_job_that_began_from_another(
    cli: Cli, jobs: Jobs, plain: str, weights_only: bool
) -> None:
    start = {"job": plain, "weights_only": weights_only}
    job_id = jobs.run(init_from=start, steps=17, checkpointing={"enabled": False})
    report = replay(cli, job_id, 17)
    assert (report["from_step"], report["compared_states"]) == (0 if weights_only else 14, [17])


def test_batches_that_were_left_out_stay_out_unless_they_are_asked_for(
    cli: Cli, jobs: Jobs
) -> None:
    step = jobs.first_nan(jobs.run(params={"poisoned": POISONED}, steps=8))
    job_id = jobs.run(params={"poisoned": POISONED}, steps=8, health={"skip_steps": [step]})
    assert replay(cli, job_id, 8, "--from", 0)["compared_losses"] == 7
    report = json.loads(cli("replay", job_id, "--step", step, "--json").out)
    assert (report["skipped"], report["not_finite"]["sample"]["index"]) == (True, POISONED)
    assert report["first_difference"] is None


@pytest.mark.parametrize("health", [{}, {"on_divergence": "skip"}], ids=["trained on", "skipped"])
def test_a_later_nan_in_its_round_is_not_laid_to_a_step(cli: Cli, jobs: Jobs, health: Json) -> None:
    rounds = {"strategy": "local_sgd", "sync_every_n_steps": 8}
    fields: Json = {"params": {"poisoned": POISONED}, "steps": 8, "distributed": rounds}
    step = jobs.first_nan(jobs.run(**fields)) - 1
    report = replay(cli, jobs.run(health=health, **fields), step, "--from", 0)
    assert (report["verdict"], report["not_finite"]) == ("matched", None)


@pytest.mark.parametrize(
    ("remedy", "distributed"),
    [
        ("skip", {}),
        ("rollback", {}),
        ("stop", {}),
        ("stop", {"strategy": "diloco", **ROUNDS}),
        ("rollback", {"strategy": "local_sgd", **ROUNDS}),
        ("skip", {"strategy": "parameter_server", "max_staleness": 2}),
    ],
)
def test_the_step_of_a_spike_and_the_run_around_it(
    cli: Cli, jobs: Jobs, remedy: str, distributed: Json
) -> None:
    status = "FAILED" if remedy == "stop" else "COMPLETED"
    around = {"rollback_before_steps": 1, "rollback_after_steps": 0} if remedy == "rollback" else {}
    health = {"on_divergence": remedy, **around}
    fields: Json = {"params": {"poisoned": POISONED}, "steps": 8, "distributed": distributed}
    job_id = jobs.run(status=status, health=health, **fields)
    incidents = jobs.client.incidents(job_id)["incidents"]
    [step] = [one["cause"]["step"] for one in incidents if one["cause"]["kind"] == "spike"]
    report = json.loads(cli("replay", job_id, "--step", step, "--from", 0, "--json").out)
    assert (report["first_difference"], report["not_finite"]["sample"]["index"]) == (None, POISONED)
    if remedy != "stop":
        assert replay(cli, job_id, 8, "--from", 0)["compared_states"][-1] == 8


async def test_a_gpu_job_on_a_gpu_and_on_the_processor(start_gpu_cluster: StartGpuCluster) -> None:
    """The stand-in for a GPU has the processor's bits."""
    spec = long_spec(steps=6, every=2, resources={"workers": 2, "gpus_per_worker": 1})
    async with (
        start_gpu_cluster(2, slots=2, arguments=FLAGS) as (cluster, hosts),
        cluster.client() as client,
    ):
        job = await client.wait((await client.submit(spec))["job_id"], WAIT_S)
        for own in ({}, hosts["a"].environ(ROOT)):
            words = ("--url", cluster.urls[0], "replay", job["job_id"], "--step", 6)
            process = program(*words, env=os.environ | {"DISTROML_TOKEN": ""} | own)
            out, err = await asyncio.to_thread(process.communicate, timeout=WAIT_S)
            assert (process.returncode, "its processor computes" in err) == (0, not own), out + err


def test_a_fault_in_the_recorded_run_is_named_by_its_step(cli: Cli, jobs: Jobs) -> None:
    report = replay(cli, jobs.run("Faulty"), 7, "--from", 0, code=1)
    assert (report["verdict"], report["first_difference"]["step"]) == ("differs", 5)
    assert "error in the recorded run" in report["causes"][-1]


def test_changed_code_is_the_first_cause(cli: Cli, code: Path, plain: str) -> None:
    file = Path(shutil.copytree(code, "mine"), "nets", "tiny.py")
    file.write_text(file.read_text().replace("Dropout(0.2)", "Dropout(0.3)"))
    report = replay(cli, plain, 10, "--code", "mine", code=1)
    assert report["causes"] == ["The code has changed, in nets.tiny."]


def test_an_entrypoint_on_the_nodes_path(
    cli: Cli, jobs: Jobs, code: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    installed = shutil.copytree(code, tmp_path_factory.mktemp("installed") / "path")
    job_id = jobs.run(None, entrypoint="nets.tiny:Plain", env={"PYTHONPATH": str(installed)})
    shutil.rmtree(installed)
    refused = cli("replay", job_id, "--step", 2)
    assert (refused.code, "--code DIRECTORY" in refused.err) == (2, True)
    assert replay(cli, job_id, 2, "--code", code)["changed_modules"] == []


def test_a_returned_loss_is_not_taken_for_a_difference(cli: Cli, jobs: Jobs) -> None:
    job_id = jobs.run("OwnLoss")
    assert replay(cli, job_id, 3, code=1)["verdict"] == "unproven"
    assert replay(cli, job_id, 14)["compared_states"] == [14]


# --- what is not finite --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline", "tensor"])
def test_the_poisoned_sample_and_its_layer_are_named(cli: Cli, jobs: Jobs, strategy: str) -> None:
    job_id = jobs.run(
        workers=2,
        distributed={"strategy": strategy},
        params={"poisoned": POISONED},
        hyperparameters={"batch_size": 12, "accumulate": 2},
    )
    step = jobs.first_nan(job_id)
    found = replay(cli, job_id, step)["not_finite"]
    assert (found["what"], found["layer"], found["sample"]["index"]) == ("input", "0", POISONED)
    later = replay(cli, job_id, step + 1, "--from", 0)
    assert (later["not_finite"]["spoils_step"], later["first_not_finite_step"]) == (True, step)


def test_a_loader_has_only_shard_and_position(cli: Cli, jobs: Jobs) -> None:
    job_id = jobs.run("Loaded", params={"poisoned": POISONED})
    row, shard = divmod(POISONED, 3)
    step, position = divmod(row, 4)
    assert f"First sample: position {position} of shard {shard}." in (
        cli("replay", job_id, "--step", step + 1).out
    )


def test_a_registered_dataset_that_is_elsewhere_here(cli: Cli, jobs: Jobs, tmp_path: Path) -> None:
    rows = [{"x": 1.0 + n, "y": -1.0 if n == 29 else 2.0, "label": n % 3} for n in range(48)]
    Path("rows").mkdir()
    Path("rows/all.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    task = jobs.client.add_dataset("rows", tmp_path / "rows", workers=1, chunk_bytes=256)
    assert jobs.client.wait_for_dataset(task["job_id"], WAIT_S)["status"] == "done"
    job_id = jobs.run("Registered", dataset="rows", steps=4)
    step = jobs.first_nan(job_id)
    Path("rows").rename("copy")
    refused = cli("replay", job_id, "--step", step)
    assert (refused.code, "--dataset NAME=PATH" in refused.err) == (2, True), refused.err
    found = replay(cli, job_id, step, "--dataset", "rows=copy")["not_finite"]
    assert (found["sample"]["dataset"], found["sample"]["index"]) == ("rows@1", 29)


def test_the_debugger_opens_at_the_layer(jobs: Jobs) -> None:
    job_id = jobs.run(params={"poisoned": POISONED})
    typed = "p layer\np int(torch.isnan(inputs[0]).sum()) * 111\nquit\n"
    out = debug(job_id, jobs.first_nan(job_id), typed)
    assert f"First sample: index {POISONED} of the dataset" in out
    assert "(Pdb) Linear(in_features=8, out_features=16, bias=True)\n(Pdb) 111\n" in out


def test_debugger_opens_before_train_step(plain: str) -> None:
    assert "(Pdb) (5, 0, 4)\n" in debug(plain, 6, "p dist.step, dist.shard, len(batch[0])\nc\n")


def test_debugger_opens_at_the_error_that_failed_the_job(jobs: Jobs) -> None:
    out = debug(jobs.run("Raising", status="FAILED", max_restarts=0), 7, "p culprit\n")
    assert "ended with an error after step 6: ValueError: no the seventh step" in out
    assert "(Pdb) 'the seventh'" in out


# --- refusals ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "exits", "text"),
    [
        ("--step 0", 2, "has the steps 1 to 14"),
        ("--step 15", 2, "has the steps 1 to 14"),
        ("--step 9 --from 3", 3, "--from 3: give 0"),
        ("--step 9 --code nowhere", 2, "not a directory"),
        ("--step 9 --dataset wiki=here", 2, "has read no registered dataset"),
    ],
)
def test_bad_options(cli: Cli, plain: str, options: str, exits: int, text: str) -> None:
    refused = cli("replay", plain, *options.split())
    assert (refused.code, text in refused.err) == (exits, True), refused.err


def test_a_script_is_refused(cli: Cli, client: Client) -> None:
    job_id = client.submit({"script": "true", "resources": {"workers": 1}})["job_id"]
    refused = cli("replay", job_id, "--step", 1)
    assert (refused.code, "runs a script" in refused.err) == (4, True)


@pytest.mark.parametrize("adapter", ["Twice", "Exchanging"])
def test_steps_that_need_a_process_for_each_worker(cli: Cli, jobs: Jobs, adapter: str) -> None:
    refused = cli("replay", jobs.run(adapter, workers=2), "--step", 2)
    assert (refused.code, "a process for each worker" in refused.err) == (4, True), refused.out


def test_a_reader_needs_nothing_more_for_a_built_in_model(
    cli: Cli, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_id, made = jobs.run(None, workers=2), jobs.client.create_token("bo", {"default": "read"})
    monkeypatch.setenv("DISTROML_TOKEN", made["token"])
    assert replay(cli, job_id, 13)["verdict"] == "matched"


def test_secrets_are_the_users_own(cli: Cli, jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    job_id = jobs.run(None, secrets=["KEY"], workers=1)
    refused = cli("replay", job_id, "--step", 1)
    assert (refused.code, "Set KEY in your environment" in refused.err) == (2, True)
    monkeypatch.setenv("KEY", "mine")
    replay(cli, job_id, 1)


def test_replay_is_refused_if_the_init_from_job_is_gone(cli: Cli, jobs: Jobs) -> None:
    origin = jobs.run(None, workers=1)
    job_id = jobs.run(None, workers=1, init_from={"job": origin, "weights_only": True})
    jobs.client.remove(origin)
    jobs.client.free_leftovers(origin)
    refused = cli("replay", job_id, "--step", 2)
    assert (refused.code, f"of job {origin}, which is gone" in refused.err) == (3, True)


def test_a_reader_needs_trust_and_a_copy_of_the_code(
    cli: Cli, client: Client, plain: str, code: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_TOKEN", client.create_token("eve", {"default": "read"})["token"])
    for options, advice in (((), "Add --trust"), (("--trust",), "--code DIRECTORY")):
        refused = cli("replay", plain, "--step", 9, *options)
        assert (refused.code, advice in refused.err) == (77, True)
    assert replay(cli, plain, 9, "--trust", "--code", code)["verdict"] == "matched"
