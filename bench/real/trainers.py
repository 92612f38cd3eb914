"""Runs a pretrained model on the same batches under its library's trainer and as a job of ``framework: huggingface``."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
from contextlib import aclosing
from pathlib import Path
from typing import Any, NamedTuple

import distroml
from bench import ours
from bench.launchers import LOOK_S, restarted_by_torchrun
from bench.processes import Broken, within
from bench.real.finetunes import RANKS, model_folder
from bench.real.timing import TIMEOUT_S, VICTIM_RANK, WARM_UP_STEPS
from distroml.local_cluster import LocalCluster

CLASSIFIER = "distilbert/distilbert-base-uncased"
SAMPLES_PER_RANK = 4
LOSS_TOLERANCE = 1e-4
"""The relative difference between two losses that counts as rounding."""


class Outcome(NamedTuple):
    """The loss and the end time of each step of a run, and the digest of a job's final state."""

    losses: list[float]
    times_s: list[float]
    digest: str = ""

    @property
    def step_s(self) -> float:
        """The mean time of the steps after the warm-up."""
        times = self.times_s[WARM_UP_STEPS - 1 :]
        return (times[-1] - times[0]) / (len(times) - 1)


def loss_difference(job: Outcome, peer: Outcome) -> float:
    """Return the largest relative difference of a step's losses, and raise if it is more than rounding."""
    largest = max(abs(own / other - 1) for own, other in zip(job.losses, peer.losses, strict=True))
    if not largest <= LOSS_TOLERANCE:
        raise Broken(f"the job's losses are {job.losses}, and the trainer's {peer.losses}")
    return largest


class Workload:
    """One epoch of a task on generated sums, with SmolLM2 or DistilBERT."""

    def __init__(
        self, cluster: LocalCluster, folder: Path, task: str, layers: int, steps: int
    ) -> None:
        self._cluster, self._folder, self._task = cluster, folder, task
        self._steps = WARM_UP_STEPS + steps
        model = folder / "model"
        model = model_folder(layers, model) if task == "causal_lm" else _classifier_folder(model)
        args = {"per_device_train_batch_size": SAMPLES_PER_RANK, "num_train_epochs": 1}
        self._section = {"model": str(model), "task": task, "args": args}
        draw, batch_size = random.Random(0), RANKS * SAMPLES_PER_RANK
        rows = [_row(task, draw) for _ in range(self._steps * batch_size)]
        self._data = _write(rows, folder / "rows.jsonl")
        batches = distroml.dataset(self._data).batches(batch_size, collate=list)
        self._ordered = _write([row for batch in batches for row in batch], folder / "order.jsonl")

    async def by_trainer(self) -> Outcome:
        """Run the library's trainer under torchrun, with the rows in the order in which a job reads them."""
        output = self._folder / "steps.json"
        output.unlink(missing_ok=True)
        arguments = [json.dumps(self._section), str(self._ordered), str(output)]
        script = [f"{__package__}.programs.in_order", *arguments]
        async with (
            restarted_by_torchrun(script, RANKS, self._folder),
            within(TIMEOUT_S, "the trainer"),
        ):
            while not output.exists():  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
        losses, times_s = zip(*json.loads(output.read_bytes()), strict=True)
        return Outcome(list(losses), list(times_s))

    async def as_job(self, *, kills: bool = False) -> Outcome:
        """Run the workload as a DistroML job. With ``kills``, kill a rank after the first step."""
        async with self._cluster.client() as client:
            added = await client.add_dataset(self._task, self._data, workers=1)
            await client.wait_for_dataset(added["job_id"], TIMEOUT_S)
        spec = {
            "framework": "huggingface",
            "dataset": self._task,
            "resources": {"workers": RANKS},
            "checkpointing": {"enabled": False},
            "huggingface": self._section,
        }
        times_s: dict[int, float] = {}
        async with self._cluster.client() as client:
            job_id = (await client.submit(spec))["job_id"]
            async with within(TIMEOUT_S, "the job"), aclosing(ours.steps(client, job_id)) as events:
                async for event in events:
                    if kills and not times_s:
                        victim = (await client.job(job_id))["workers"][VICTIM_RANK]
                        assert victim["pid"] is not None
                        os.kill(victim["pid"], signal.SIGKILL)
                    times_s[event["step"]] = ours.seconds_of(event["at"])
                    if event["step"] == self._steps:
                        break
            job = await client.wait(job_id, TIMEOUT_S)
            if job["result"] is None or job["restarts"] != int(kills):
                raise Broken(f"the job ended after {job['restarts']} restarts: {job['reason']}")
            (losses,) = (await client.metrics(job_id, name="loss"))["series"]
        return Outcome(
            [loss for loss in losses["values"] if loss is not None],
            list(times_s.values()),
            job["result"]["state_digest"],
        )


def _row(task: str, draw: random.Random) -> dict[str, Any]:
    terms = draw.choices(range(100), k=draw.randint(2, 6))
    question, total = f"What is {' plus '.join(map(str, terms))}?", sum(terms)
    if task == "classification":
        return {"text": f"{question} Tell me whether that is an odd number.", "label": total % 2}
    return {
        "prompt": [{"role": "user", "content": question}],
        "completion": [{"role": "assistant", "content": f"The sum of these numbers is {total}."}],
    }


def _write(rows: list[Any], file: Path) -> Path:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def _classifier_folder(folder: Path) -> Path:
    """Save DistilBERT with a new head and without dropout, so that no random number differs between the runs."""
    import transformers

    transformers.set_seed(0)
    transformers.AutoModelForSequenceClassification.from_pretrained(
        CLASSIFIER, dropout=0.0, attention_dropout=0.0, seq_classif_dropout=0.0
    ).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(CLASSIFIER).save_pretrained(folder)
    return folder
