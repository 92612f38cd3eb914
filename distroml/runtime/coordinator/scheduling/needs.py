"""A job's requirements on a node, derived from its spec. Pure.

Uncertain requirements are omitted: a job that fails for lack of something reports it, and is retried on other nodes.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from distroml.common.decoders import decode_json
from distroml.common.missing_packages import FOR_FRAMEWORKS
from distroml.consensus.accounting.usage import takes_gpus
from distroml.errors import UNDECODABLE
from distroml.model import Job
from distroml.model.datasets.task_jobs import ORDER_VARIABLE, Order, is_dataset_job
from distroml.model.nodes.inventory import TORCH_FOR_ADAPTERS, UV
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, need_of
from distroml.spec import JobSpec
from distroml.spec.node_labels import selector_text

_MODULES: Final = {
    "s3": "aiobotocore",
    "gs": "gcsfs",
    "az": "adlfs",
    "parquet": "pyarrow",
    "arrow": "pyarrow",
    "images": "PIL",
    "audio": "soundfile",
}
"""The Python module required for each URL scheme and dataset format."""
_OWN_PYTHON: Final = re.compile(r"\s*(python3?|\S+\.py)(\s|\Z)")
_OTHER_PYTHON: Final = re.compile(r"\s*(\S*/python[\d.]*|python3\.\d+)t?\s")


class Barred(NamedTuple):
    """The nodes that a job may not use, and why."""

    nodes: frozenset[str] = frozenset()
    why: str = ""
    """An explanation that is safe to show to the job's project."""


class Needs(NamedTuple):
    """A job's requirements on a node. Jobs with equal needs can run on the same nodes."""

    project: str
    selector: str
    secrets: tuple[str, ...]
    packages: frozenset[str]
    """The required packages, named as in ``Inventory.packages``."""
    gpu: bool
    gpu_if_any: bool
    """Whether a GPU is required only if some node has one, as for a script that selects its GPUs."""
    gpus: GpuNeed | None
    """The constraints on GPUs, if the scheduler assigns them."""
    tiers: tuple[str, ...] = ()
    """The topology labels (zone, rack, switch) that a node must have."""
    user: str = ""
    job_id: str = ""
    """The job's id if it has had anomalies, since hosts may be set aside for a job or a user."""
    torch_if_any: bool = False
    """Whether torch is required only if some node has it, as for a script using the node's packages."""
    has_image: bool = False


def needs_of(job: Job) -> Needs:
    spec, gpu, topology = job.spec, takes_gpus(job.spec), job.spec.topology
    may_lack = spec.script is not None and not spec.resources.gpus_per_worker
    selector, packages = selector_text(spec.node_selector), frozenset(_packages(job))
    return Needs(
        spec.project,
        selector,
        spec.secrets,
        packages,
        gpu and not may_lack,
        gpu and may_lack,
        need_of(job),
        tuple(filter(None, (topology.pack, topology.spread))) if topology.required else (),
        job.submitted_by,
        job.job_id if job.checked and job.checked.counts else "",
        torch_if_any=not (
            spec.script is None or spec.has_own_stack or _OTHER_PYTHON.match(spec.script)
        ),
        has_image=spec.image is not None,
    )


def needs_nodes_torch(spec: JobSpec) -> bool:
    """Return whether a job's workers import the node's torch: true of adapters without their own environment."""
    return spec.script is None and not spec.has_own_stack


def _packages(job: Job) -> Iterator[str]:
    spec = job.spec
    urls = [entry.dataset.url for entry in job.datasets] if job.datasets else []
    if spec.checkpointing.enabled:
        urls.append(spec.checkpointing.store)
    if job.initial is not None:
        urls.append(job.initial.store)
    formats = [entry.dataset.format for entry in job.datasets] if _reads_with_the_nodes(job) else []
    yield from _modules(urls, formats)
    if needs_nodes_torch(spec):
        yield TORCH_FOR_ADAPTERS
        if spec.dataset == "digits" and spec.entrypoint is None:
            yield "sklearn"
        yield from framework_packages(spec)
    elif spec.environment is not None and spec.environment.rpartition("/")[2] == "uv.lock":
        yield UV
    elif is_dataset_job(spec):
        yield from _of_order(str(spec.env.get(ORDER_VARIABLE)))


def framework_packages(spec: JobSpec) -> tuple[str, ...]:
    """Return the packages that nodes need for a job's framework; none if it may bring its own."""
    may_bring = spec.has_own_stack or "PYTHONPATH" in spec.env
    return () if may_bring else FOR_FRAMEWORKS.get(spec.framework, ())


def _reads_with_the_nodes(job: Job) -> bool:
    """Return whether a job reads datasets with the node's packages rather than its own."""
    spec = job.spec
    if not job.datasets or spec.has_own_stack or "PYTHONPATH" in spec.env:
        return False
    return spec.script is None or _OWN_PYTHON.match(spec.script) is not None


@functools.lru_cache(maxsize=256)
def _of_order(text: str) -> tuple[str, ...]:
    try:
        order = decode_json(text, type=Order)
    except UNDECODABLE:
        return ()
    source, preparation = order.source, order.preparation
    urls = [order.url, *([source.url] if source else [])]
    format_ = source.format if source and preparation else order.parsing.format
    tokenizes = preparation is not None and preparation.tokenizer is not None
    return (*_modules(urls, [format_ or ""]), *(["tokenizers"] if tokenizes else []))


def _modules(urls: list[str], formats: list[str]) -> list[str]:
    schemes = [url.partition("://")[0] for url in urls if "://" in url]
    return [_MODULES[key] for key in (*schemes, *formats) if key in _MODULES]
