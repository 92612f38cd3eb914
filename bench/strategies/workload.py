"""The models, sizes and clusters of the strategies benchmark."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.live_job import until_warm
from bench.ours import RUN_TIMEOUT_S
from bench.processes import Broken
from bench.torchrun import ROOT
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec, convert_spec

BATCH, CONTEXT, VOCABULARY = 8, 32, 256
LOSS_TOLERANCE = 0.001
"""The relative tolerance for final losses, which should differ only by rounding."""
ENVIRON = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}


class Gpt(Struct, frozen=True):
    """The built-in transformer with AdamW. Its batches are small, so communication is a large part of a step."""

    width: int
    layers: int
    steps: int
    context: int = CONTEXT

    @property
    def block_parameters(self) -> int:
        return 12 * self.width**2 + 13 * self.width

    @property
    def parameters(self) -> int:
        return self.layers * self.block_parameters + (VOCABULARY + self.context + 2) * self.width

    def __str__(self) -> str:
        return f"a GPT of {self.parameters / 1e6:.3g} million parameters, {BATCH * self.context} tokens a step"

    def spec(self, adapter: str, directory: Path, workers: int, **fields: Any) -> JobSpec:
        """Return a spec without checkpoints for a class in ``bench.strategies.adapter`` that uses ``directory``."""
        model = {"width": self.width, "layers": self.layers, "context": self.context}
        document = {
            "entrypoint": f"bench.strategies.adapter:{adapter}",
            "model": "transformer",
            "model_options": model | {"directory": str(directory)},
            "dataset": "text",
            "dataset_options": {"max_bytes": 32 * 1024, "holdout": 0.01},
            "resources": {"workers": workers},
            "hyperparameters": {"batch_size": BATCH, "optimizer": "adamw", "lr": 1e-4},
            "checkpointing": {"enabled": False},
            "steps": self.steps,
        }
        return convert_spec(document | fields)


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    model: Gpt
    """The model of the ``costs`` and ``link`` parts."""
    ranks: int = 4
    """The number of ranks in the ``costs`` part."""
    rounds: int
    kills: int
    large_model: Gpt
    """The model of the ``gpt`` part."""


FULL = Scale(model=Gpt(384, 6, steps=11), rounds=3, kills=7, large_model=Gpt(768, 7, steps=9))
QUICK = Scale(model=Gpt(128, 2, steps=6), rounds=1, kills=1, large_model=Gpt(64, 2, steps=9))


@asynccontextmanager
async def cluster_of(directory: Path, *, nodes: int, slots: int) -> AsyncIterator[AsyncClient]:
    """Run a local cluster, and yield a client once the nodes can fork workers."""
    cluster = LocalCluster(directory, nodes=nodes, slots=slots, environ=ENVIRON)
    async with cluster, cluster.client() as client:
        await until_warm(cluster)
        yield client


async def completed(client: AsyncClient, spec: JobSpec) -> dict[str, Any]:
    """Submit a job, wait for it to complete, and return its view.

    Raises:
        Broken: the job finished in another state.
    """
    submitted = await client.submit(spec)
    job: dict[str, Any] = dict(await client.wait(submitted["job_id"], RUN_TIMEOUT_S))
    if job["status"] != "COMPLETED":
        raise Broken(
            f"the job with {spec.distributed.strategy} is {job['status']}: {job['reason']}"
        )
    return job


def in_turn(sides: Sequence[str], round_number: int) -> Sequence[str]:
    """Return the order of the sides in a round, reversed in every other round."""
    return sides[::-1] if round_number % 2 else sides
