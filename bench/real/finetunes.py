"""Starts the same fine-tune of a pretrained model under torchrun, under torchft, and in two ways under DistroML."""

from __future__ import annotations

import asyncio
import json
import random
import re
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

from bench import ours, torchft
from bench.launchers import (
    NO_REHEARSAL,
    Submitted,
    restarted_by_torchrun,
    submitted,
    submitted_spec,
)
from bench.processes import Broken
from bench.real.timing import TIMEOUT_S, Run
from distroml.local_cluster import LocalCluster

MODEL, ALL_LAYERS = "HuggingFaceTB/SmolLM2-135M-Instruct", 30
WEIGHTS = "model.safetensors"
RANKS, TOKENS, SAMPLES, WORDS = 2, 64, 1024, 40_000
SCRIPT = Path(__file__).parent / "programs/trainer.py"
LIGHTHOUSE = {"quorum_tick_ms": 10, "heartbeat_timeout_ms": 500, "join_timeout_ms": 5000}
"""The lighthouse settings. Groups may finish a step seconds apart, which must not drop them from the quorum."""


class Finetune:
    """A fine-tune of the model's first ``layers`` layers, with one context manager per launcher."""

    def __init__(self, cluster: LocalCluster, folder: Path, layers: int) -> None:
        self._cluster, self._folder, self._runs = cluster, folder, 0
        self._model = str(model_folder(layers, folder / "model"))
        self._data = tokens_file(folder)

    @asynccontextmanager
    async def torchrun(self, save_every: int = 0) -> AsyncIterator[Run]:
        run, arguments = self._begin()
        arguments += [f"--output={run.folder}/out", f"--save-every={save_every}"]
        script = [f"{__package__}.programs.trainer", *arguments]
        async with restarted_by_torchrun(script, RANKS, run.folder):
            yield run

    @asynccontextmanager
    async def torchft(self) -> AsyncIterator[Run]:
        run, arguments = self._begin()
        script = [f"{__package__}.programs.torchft_loop", *arguments]
        async with torchft.launched(script, RANKS, run.folder, LIGHTHOUSE):
            yield run

    @asynccontextmanager
    async def in_place(self) -> AsyncIterator[Run]:
        run, arguments = self._begin()
        async with submitted(
            self._cluster, SCRIPT, arguments, RANKS, run.folder, in_place=True, env=NO_REHEARSAL
        ) as job:
            await job.await_standbys()
            yield run
            await job.check_in_place()
            _check_survivor(run)

    @asynccontextmanager
    async def huggingface(self) -> AsyncIterator[Run]:
        """Run the fine-tune as a ``framework: huggingface`` job with one spare."""
        async with self._cluster.client() as client:
            task = await client.add_dataset("tokens", self._data, workers=1)
            await client.wait_for_dataset(task["job_id"], TIMEOUT_S)
        run, _ = self._begin()
        spec = {
            "framework": "huggingface",
            "dataset": "tokens",
            "resources": {"workers": RANKS, "spares": 1},
            "checkpointing": {"enabled": False},
            "huggingface": {
                "model": self._model,
                "args": {"per_device_train_batch_size": 1, "max_steps": 100_000},
            },
        }
        async with submitted_spec(self._cluster, spec) as job:
            stamping = asyncio.create_task(_write_stamps(job, run))
            try:
                yield run
            finally:
                stamping.cancel()
                await asyncio.wait([stamping])
            _check_survivor(run)

    def _begin(self) -> tuple[Run, list[str]]:
        self._runs += 1
        run = Run(self._folder / f"run-{self._runs}")
        return run, [f"--model={self._model}", f"--data={self._data}", f"--stamps={run.stamps}"]


def tokens_file(folder: Path) -> Path:
    """Write the fine-tune's random samples into a folder, and return their file."""
    file, draw = folder / "tokens.jsonl", random.Random(0)
    rows = (draw.choices(range(WORDS), k=TOKENS) for _ in range(SAMPLES))
    file.write_text("".join(json.dumps({"input_ids": row, "labels": row}) + "\n" for row in rows))
    return file


def model_folder(layers: int, folder: Path) -> Path:
    """Copy the pretrained model's first layers into a local folder, so that no start waits for the hub."""
    from huggingface_hub import snapshot_download
    from safetensors.torch import load_file, save_file

    source = Path(snapshot_download(MODEL, allow_patterns=["*.json", WEIGHTS]))
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns(WEIGHTS))
    config = json.loads((folder / "config.json").read_bytes())
    (folder / "config.json").write_text(json.dumps(config | {"num_hidden_layers": layers}))
    weights = {
        name: values
        for name, values in load_file(source / WEIGHTS).items()
        if all(int(number) < layers for number in re.findall(r"layers\.(\d+)", name))
    }
    save_file(weights, folder / WEIGHTS, {"format": "pt"})
    return folder


async def _write_stamps(job: Submitted, run: Run) -> None:
    """Write the stamps of a job without a script, with the times in its metrics."""
    offset_s, newest = time.monotonic() - time.time(), 0
    async with aclosing(ours.steps(job.client, job.job_id)) as events:
        async for event in events:
            if event["step"] <= newest:  # a new generation reports the last steps again
                continue
            newest, at_s = event["step"], ours.seconds_of(event["at"]) + offset_s
            workers = (await job.client.job(job.job_id))["workers"]
            stamps = [[worker["rank"], worker["pid"], newest, at_s] for worker in workers]
            with run.stamps.open("a") as file:
                file.writelines(f"{stamp}\n" for stamp in stamps if None not in stamp)


def _check_survivor(run: Run) -> None:
    if not run.has_kept_survivor:
        raise Broken("the survivor was restarted")
