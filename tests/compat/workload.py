"""What the nodes of a release are given to do, so that their archive has all that they can store at their level."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from distroml.client import AsyncClient
from distroml.errors import Conflict
from distroml.local_cluster import LocalCluster
from distroml.model import levels
from distroml.model.commands.pools import SetPool
from distroml.model.commands.saved_views import SaveView
from distroml.model.levels import Feature
from distroml.spec import JobSpec
from distroml.spec.frameworks.chat_templates import template_named
from tests.compat.archives import SHARED_STORE, WAIT_S
from tests.compat.memory import (
    DATA,
    DERIVED,
    TEAM,
    of_loose_files,
)
from tests.integration.jobs import until_checkpoint, until_status, until_step
from tests.runtime.datasets.samples import FORMATS, write_dataset
from tests.runtime.datasets.tasks.chat_models import generated, write_lines, write_model

SHARDED = {"distributed": {"strategy": "tensor"}}
"""Options for tensor parallelism, which shards even small tensors, by rows and by columns."""
_WIDE = {"model_options": {"hidden": 104, "layers": 1}}
"""Its last matrix is just large enough to be compressed."""
STRATEGIES: dict[str, dict[str, Any]] = {
    "zero": {"distributed": {"strategy": "zero"}, "precision": "fp16"},
    "fsdp": {"distributed": {"strategy": "fsdp"}},
    "pipeline": {"distributed": {"strategy": "pipeline"}},
    "hsdp": {"distributed": {"strategy": "hsdp"}},
    "hybrid": {"distributed": {"strategy": "hybrid", "mesh": {"tensor": 2}}},
    "local_sgd": {"distributed": {"strategy": "local_sgd", "sync_every_n_steps": 2}},
    "diloco": {"distributed": {"strategy": "diloco", "sync_every_n_steps": 2}},
    "server": {"distributed": {"strategy": "parameter_server", "max_staleness": 0}},
    "topk": {"compression": {"enabled": True, "method": "topk"}} | _WIDE,
    "onebit": {"compression": {"enabled": True, "method": "onebit"}} | _WIDE,
    "powersgd": {"compression": {"enabled": True, "method": "powersgd", "rank": 2}} | _WIDE,
}
"""Jobs whose checkpoints have a layout or a state of their own."""
MESHES = {"hsdp": {"replica": 2, "shard": 2}, "hybrid": {"pipeline": 2, "tensor": 2}}
"""The meshes of the jobs that save with four workers. The jobs that resume from their checkpoints have two."""
SLOTS = (2, 1, 2)
"""The slots while an archive is made. Node c is drained before any unfinished job begins, and a script whose
commit is queued keeps one slot.
"""
FRAMEWORKS = ("huggingface", "jax", "tensorflow")
QUANTIZED = "quantized"
"""A fine-tune whose checkpoint has quantized weights, a training template and an optimizer of Transformers."""
FRAMEWORKS_LEVEL = levels.VALUES["framework"]["huggingface"]
_MIX = {
    "dataset": {"mix": {"some-jsonl": 0.7, "some-parquet@1": 0.3}},
    "dataset_options": {"inputs": "x", "targets": "label", "classes": 2},
    "hyperparameters": {"batch_size": 8},
}
_WITH_VARIABLES = {
    "entrypoint": "stored_variables:Adapter",
    "resources": {"workers": 1},
    "hyperparameters": {"epochs": 100},
    "evaluate_every_n_steps": 2,
    "checkpointing": {"every_n_steps": 4, "keep_best": 1, "best_metric": "eval_loss"},
    "steps": 8,
}
_USER_CODE = Path(__file__).parent / "user_code"


def small_job(name: str, *, steps: int, every: int, **saving: Any) -> dict[str, Any]:
    """Two workers and a small network: a checkpoint has some kilobytes."""
    return {
        "name": name,
        "model_options": {"hidden": 8, "layers": 1},
        "dataset_options": {"samples": 2048, "features": 8},
        "resources": {"workers": 2},
        "hyperparameters": {"epochs": 1000},
        "checkpointing": {"every_n_steps": every, **saving},
        "steps": steps,
        "seed": 5,
    }


def _job_of_strategy(name: str) -> dict[str, Any]:
    spec = small_job(name, steps=8, every=4) | STRATEGIES[name]
    if mesh := MESHES.get(name):
        spec |= {"resources": {"workers": 4}, "distributed": {"strategy": name, "mesh": mesh}}
    return spec


async def train(cluster: LocalCluster, client: AsyncClient, level: int) -> dict[str, str]:
    """Jobs with every kind of past; their ids by name."""
    jobs: dict[str, str] = {}

    async def submit(name: str, **fields: Any) -> str:
        jobs[name] = (await client.submit(small_job(name, **fields)))["job_id"]
        return jobs[name]

    await client.wait(await submit("finished", steps=60, every=20), WAIT_S)

    recovered = await submit("recovered", steps=400, every=50, compression="zstd", delta=True)
    job = await until_step(cluster, client, recovered, 60)
    os.kill(job["workers"][1]["pid"], signal.SIGKILL)
    await client.wait(recovered, WAIT_S)

    sharded = small_job("sharded", steps=60, every=20, compression="zstd", delta=True) | SHARDED
    jobs["sharded"] = await complete(client, sharded)
    for name in STRATEGIES:
        jobs[name] = await complete(client, _job_of_strategy(name))

    await client.change_project("default", stores=[cluster.directory.as_uri()])
    tracking = {"tensorboard": {"directory": str(cluster.directory / "tensorboard")}}
    jobs["tracked"] = await complete(
        client, small_job("tracked", steps=8, every=2) | {"tracking": tracking}
    )
    # Which checkpoints exist depends on timing.
    saved = (await client.checkpoints(jobs["tracked"]))["checkpoints"]
    await client.remove_checkpoint(jobs["tracked"], min(one["step"] for one in saved))
    await client.remove(await complete(client, small_job("removed", steps=2, every=2)))
    jobs["imported"] = await complete(client, small_job("imported", steps=2, every=2))
    await client.remove(jobs["imported"])
    await client.import_checkpoints("local", job=jobs["imported"])

    limited = small_job("limited", steps=1_000_000, every=100_000) | {"time_limit_s": 1}
    jobs["limited"] = (await client.submit(limited))["job_id"]
    await client.wait(jobs["limited"], WAIT_S)

    if level >= levels.of_field(JobSpec, "topology"):
        placed = small_job("placed", steps=20, every=20) | {"topology": {"pack": "zone"}}
        jobs["placed"] = await complete(client, placed)
    if level >= Feature.HEALTH_CHECKS:
        jobs["diverged"] = await _diverge(client)
    if level >= Feature.FOURTH_ARITHMETIC:
        (code := cluster.directory / "variables").mkdir()
        shutil.copy(_USER_CODE / "stored_variables.py", code)
        uploaded = {"code": await client.upload_code(code)}
        jobs["variables"] = await complete(client, _WITH_VARIABLES | uploaded)

    for name, end in (("cancelled", client.cancel), ("stopped", client.stop)):
        job_id = await submit(name, steps=1_000_000, every=100_000)
        await until_step(cluster, client, job_id, 1)
        await client.checkpoint_now(job_id, WAIT_S)
        await end(job_id)
        await until_status(cluster, client, job_id, "CANCELLED")

    code = cluster.directory / "code"
    code.mkdir()
    (code / "train.py").write_text("print('step 1: loss 0.5'); open('model.bin', 'w').write('1.5')")
    script = {"script": "python train.py", "code": await client.upload_code(code)}
    jobs["script"] = await complete(client, script)

    failing = script | {"script": "sh -c 'exit 3'", "max_restarts": 1}
    jobs["failed"] = (await client.submit(failing))["job_id"]
    await until_status(cluster, client, jobs["failed"], "FAILED")
    return jobs


async def complete(client: AsyncClient, spec: dict[str, Any]) -> str:
    """Run a job that must succeed, and return its id."""
    job = await client.wait((await client.submit(spec))["job_id"], WAIT_S)
    if job["status"] != "COMPLETED":
        raise RuntimeError(f"{spec}: {job['reason']}")
    return job["job_id"]


async def _diverge(client: AsyncClient) -> str:
    # Each loss above the usual one is a spike, so the job skips, rolls back once and gives up.
    touchy = {"spike_factor": 1, "spike_min_rise": 0, "spike_window": 20, "max_rollbacks": 1}
    diverged = small_job("diverged", steps=5000, every=10) | {
        "health": {"on_divergence": "rollback", "skip_steps": [3], **touchy}
    }
    job = await client.wait((await client.submit(diverged))["job_id"], WAIT_S)
    if not job["anomalies"]:
        raise RuntimeError("the job that was to roll back has had no spike")
    return job["job_id"]


async def train_frameworks(folder: Path, client: AsyncClient, level: int) -> dict[str, str]:
    """Run a job of each framework whose checkpoints carry what an export needs, and return their ids."""
    # It imports Transformers.
    from tests.runtime.training.frameworks.huggingface.models import chats, llama

    (code := folder / "adapters").mkdir()
    (llama(folder / "llama") / "vocab.txt").write_text("only an export needs this file")
    specs = {
        "huggingface": {
            "dataset": "some-text",
            "huggingface": {"model": str(folder / "llama")},
        }
    }
    for name in ("jax", "tensorflow"):
        shutil.copy(_USER_CODE / f"stored_{name}.py", code)
        specs[name] = {
            "entrypoint": f"stored_{name}:Adapter",
            "code": await client.upload_code(code),
        }
    specs = {name: spec | {"framework": name} for name, spec in specs.items()}
    if level >= Feature.FINE_TUNE_OPTIMIZERS:
        rows = write_lines(folder / "answers.jsonl", chats(12))
        await _done(client, await client.add_dataset("answers", rows, workers=1))
        model = llama(folder / "chatting", template=template_named("llama3"))
        args = {"optim": "adafactor", "assistant_only_loss": True, "val_set_size": 2}
        section = {"lora": {"r": 2}, "quantization_config": {"load_in_4bit": True}, "args": args}
        specs[QUANTIZED] = {
            "framework": "huggingface",
            "dataset": "answers",
            "hyperparameters": {"batch_size": 2},
            "huggingface": {"model": str(model), **section},
        }
    common = {"steps": 1, "resources": {"workers": 1}}
    return {name: await complete(client, spec | common) for name, spec in specs.items()}


async def run_scripts(cluster: LocalCluster, client: AsyncClient) -> dict[str, str]:
    """Run a script that pins a path and leaves loose files, and one with a shared store. Return the first one's id."""
    folder, common = cluster.directory, {"resources": {"workers": 1}}
    (folder / SHARED_STORE).mkdir()
    store = {"checkpointing": {"store": (folder / SHARED_STORE).as_uri()}}
    await complete(client, {"script": "sh -c 'echo 1.5 > model.bin'"} | common | store)
    source = f'import distroml; distroml.dataset("{folder / DATA / "jsonl"}"); open("../out", "w").write("2.5")'
    job_id = await complete(client, {"script": f"python -c '{source}'"} | common)
    await cluster.until(
        lambda: of_loose_files(client),
        bool,
        "a copy of the loose files",
        timeout_s=WAIT_S,
    )
    return {"pinning": job_id}


@contextlib.asynccontextmanager
async def queued_commit(
    cluster: LocalCluster, client: AsyncClient, ended: Mapping[str, str]
) -> AsyncIterator[tuple[str, str]]:
    """Run a script whose files no other node can take until the context ends.

    Yield its id, and that of a job that waits for it and then continues the adapter with variables.
    """
    go = cluster.directory / "go"
    script = f"sh -c 'until [ -e {go} ]; do sleep 0.1; done; printf 3.5 > model.bin'"
    job_id = (await client.submit({"script": script, "resources": {"workers": 1}}))["job_id"]
    (worker,) = (await until_status(cluster, client, job_id, "RUNNING"))["workers"]
    first = await client.job(ended["variables"])
    continued = {"code": first["spec"]["code"], "init_from": {"job": first["job_id"], "step": 4}}
    successor = (await client.submit(_WITH_VARIABLES | continued | {"after": job_id}))["job_id"]
    others = [
        node.data_dir / "store/blobs"
        for name, node in cluster.nodes.items()
        if name != worker["node"]
    ]
    for blobs in others:
        blobs.rename(blobs.with_name("aside"))
        blobs.touch()
    go.touch()
    await cluster.until(
        lambda: client.job(job_id),
        lambda job: job.get("unstored") and not job["workers"],
        "the commit to be queued",
        timeout_s=WAIT_S,
    )
    yield job_id, successor
    for blobs in others:
        blobs.unlink()
        blobs.with_name("aside").rename(blobs)


async def leave_waiting(client: AsyncClient, level: int, ended: Mapping[str, str]) -> None:
    """Leave paused jobs that refer to a dataset, a checkpoint and another job, and drain node c."""
    spec = small_job("waiting", steps=40, every=10) | _MIX | {"resources": {"workers": 8}}
    job_id = (await client.submit(spec | {"init_from": {"job": ended["mixed"]}}))["job_id"]
    await client.pause(job_id)
    if level >= Feature.JOB_CHAINS:
        await client.submit(spec | {"after": job_id})
    await client.drain("c")


async def register(cluster: LocalCluster, client: AsyncClient, level: int) -> dict[str, str]:
    """A dataset of each format, and a job that has trained on a mix; its id by its name."""
    for kind in (one for one in FORMATS if not levels.unreadable(level, one, ())):
        place = write_dataset(kind, cluster.directory / DATA / kind, samples=24, files=2)
        await _done(
            client, await client.add_dataset(f"some-{kind}", place, chunk_bytes=256, workers=1)
        )
    tokens = cluster.directory / DATA / DERIVED / "tokenized"
    how = {"tokenizer": write_model(cluster.directory / "model") / "tokenizer.json", "context": 8}
    await _done(
        client, await client.prepare_dataset("some-text", tokens.name, to=tokens, eos="</s>", **how)
    )
    if level >= Feature.IMAGE_METADATA:
        await _derive(cluster.directory, client)
    await complete(
        client,
        {
            "script": """python -c 'import distroml; distroml.dataset("some-text")'""",
            "resources": {"workers": 1},
        },
    )
    return {"mixed": await complete(client, small_job("mixed", steps=20, every=10) | _MIX)}


async def _derive(folder: Path, client: AsyncClient) -> None:
    derived = folder / DATA / DERIVED
    place = write_dataset("jsonl", derived / "chosen", samples=24, files=2)
    query = {"columns": ["number", "x"], "casts": {"x": "float16"}, "filter": "label == 1"}
    await _done(client, await client.add_dataset("chosen", place, chunk_bytes=256, **query))

    place = write_dataset("images", derived / "captioned", samples=4, files=2)
    names = sorted(str(one.relative_to(place)) for one in place.rglob("*.*"))
    write_lines(place / "metadata.jsonl", [{"file_name": one, "text": one} for one in names])
    await _done(client, await client.add_dataset("captioned", place))

    chats = write_lines(folder / "chats.jsonl", generated(8))
    await _done(client, await client.add_dataset("chats", chats))
    how = {"tokenizer": folder / "model", "chat": True, "context": 256}
    await _done(
        client, await client.prepare_dataset("chats", "packed", to=derived / "packed", **how)
    )


async def _done(client: AsyncClient, task: dict[str, Any]) -> None:
    if (task := await client.wait_for_dataset(task["job_id"], WAIT_S))["status"] != "done":
        raise RuntimeError(task["reason"])


async def found_team(client: AsyncClient, level: int) -> None:
    """A project with one of everything. Its only job is paused, so its webhook is never called."""
    await client.create_project(TEAM, quota={"slots": 2})
    with contextlib.suppress(Conflict):  # the state counts refused entries
        await client.create_project(TEAM)
    await client.create_token("researcher", {TEAM: "submit"})
    await client.revoke_token((await client.create_token("former", {TEAM: "read"}))["token_id"])
    await client.allow_destinations("hooks.invalid")
    await client.add_webhook("https://hooks.invalid/team", project=TEAM)
    await client.webhook_secret(project=TEAM)
    spec = small_job("paused", steps=1_000_000, every=100_000) | {"project": TEAM}
    job_id = (await client.submit(spec))["job_id"]
    await client.label(job_id, tags={"data": "v2"}, notes="kept")
    await client.pause(job_id)
    if levels.knows(level, SaveView):
        await client.set_priority(job_id, 3)
        await client.save_view("best", "sort=loss", project=TEAM)
    if levels.knows(level, SetPool):
        await client.set_pool("unused", max_hosts=0, slots=2, labels={"zone": "east"})
    worker = await client.register_worker("outside", "w0", rank=0, world_size=1, project=TEAM)
    await client.report_checkpoint(worker, 7, path="step-7", sha256="ab" * 32, size_bytes=1)
    await client.leave_worker_group(worker)


async def begin(
    cluster: LocalCluster, client: AsyncClient, ended: Mapping[str, str]
) -> dict[str, str]:
    """A sharded job that trains and has a checkpoint, and queued jobs, which start from scratch or from checkpoints."""
    specs = (
        small_job("running", steps=150, every=20) | SHARDED,
        small_job("queued", steps=60, every=20),
        *(
            small_job(f"from-{name}", steps=8, every=4)
            | fields
            | {"init_from": {"job": ended[name], "step": 4}}
            for name, fields in STRATEGIES.items()
        ),
    )
    jobs = {spec["name"]: (await client.submit(spec))["job_id"] for spec in specs}
    await until_checkpoint(cluster, client, jobs["running"])
    return jobs
