"""What a job needs of a node, according to its specification. Pure.

In doubt a thing is not needed: a job that fails for lack of it says so, and is tried on other nodes.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from distroml.common.missing_packages import FOR_FRAMEWORKS
from distroml.consensus.accounting.usage import takes_gpus
from distroml.errors import UNDECODABLE
from distroml.model import Job
from distroml.model.datasets.task_jobs import ORDER_VARIABLE, Order, runs_the_program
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
"""By scheme of a URL, and by format of a dataset."""
_OWN_PYTHON: Final = re.compile(r"\s*(python3?|\S+\.py)(\s|\Z)")
_OTHER_PYTHON: Final = re.compile(r"\s*(\S*/python[\d.]*|python3\.\d+)t?\s")


class Barred(NamedTuple):
    nodes: frozenset[str] = frozenset()
    why: str = ""
    """For the job's own project to read."""


class Needs(NamedTuple):
    """Jobs with equal needs can run on the same nodes."""

    project: str
    selector: str
    secrets: tuple[str, ...]
    packages: frozenset[str]
    """As ``Inventory.packages`` names them."""
    gpu: bool
    gpu_if_any: bool
    """A script that names GPUs. Where no node has one, it may well do without."""
    gpus: GpuNeed | None
    """Which ones, if the scheduler chooses them."""
    tiers: tuple[str, ...] = ()
    """Those of zone, rack and switch that a node must name."""
    user: str = ""
    job_id: str = ""
    """Hosts may be set aside for either. The latter is empty unless the job has had anomalies."""
    torch_if_any: bool = False
    """A script that uses the node's packages. Where no node has torch, it may well do without."""
    has_image: bool = False


def needs_of(job: Job) -> Needs:
    spec, gpu, asked = job.spec, takes_gpus(job.spec), job.spec.topology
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
        tuple(filter(None, (asked.pack, asked.spread))) if asked.required else (),
        job.submitted_by,
        job.job_id if job.checked and job.checked.counts else "",
        torch_if_any=not (
            spec.script is None or spec.has_own_stack or _OTHER_PYTHON.match(spec.script)
        ),
        has_image=spec.image is not None,
    )


def needs_nodes_torch(spec: JobSpec) -> bool:
    """Return whether a job's workers import the torch of their node, as adapters do that bring no stack."""
    return spec.script is None and not spec.has_own_stack


def _packages(job: Job) -> Iterator[str]:
    spec = job.spec
    urls = [one.dataset.url for one in job.datasets] if job.datasets else []
    if spec.checkpointing.enabled:
        urls.append(spec.checkpointing.store)
    if job.initial is not None:
        urls.append(job.initial.store)
    formats = [one.dataset.format for one in job.datasets] if _reads_with_the_nodes(job) else []
    yield from _modules(urls, formats)
    if needs_nodes_torch(spec):
        yield TORCH_FOR_ADAPTERS
        if spec.dataset == "digits" and spec.entrypoint is None:
            yield "sklearn"
        yield from framework_packages(spec)
    elif spec.environment is not None and spec.environment.rpartition("/")[2] == "uv.lock":
        yield UV
    elif runs_the_program(spec):
        yield from _of_order(str(spec.env.get(ORDER_VARIABLE)))


def framework_packages(spec: JobSpec) -> tuple[str, ...]:
    """Those that nodes must have for a job's framework; with a path or stack of its own it may bring them."""
    may_bring = spec.has_own_stack or "PYTHONPATH" in spec.env
    return () if may_bring else FOR_FRAMEWORKS.get(spec.framework, ())


def _reads_with_the_nodes(job: Job) -> bool:
    """Whether it reads datasets with the node's packages, and brings none of its own."""
    spec = job.spec
    if not job.datasets or spec.has_own_stack or "PYTHONPATH" in spec.env:
        return False
    return spec.script is None or _OWN_PYTHON.match(spec.script) is not None


@functools.lru_cache(maxsize=256)
def _of_order(text: str) -> tuple[str, ...]:
    try:
        order = msgspec.json.decode(text, type=Order)
    except UNDECODABLE:
        return ()
    source, how = order.source, order.preparation
    urls = [order.url, *([source.url] if source else [])]
    format_ = source.format if source and how else order.parsing.format
    tokenizes = how is not None and how.tokenizer is not None
    return (*_modules(urls, [format_ or ""]), *(["tokenizers"] if tokenizes else []))


def _modules(urls: list[str], formats: list[str]) -> list[str]:
    schemes = [url.partition("://")[0] for url in urls if "://" in url]
    return [_MODULES[one] for one in (*schemes, *formats) if one in _MODULES]
