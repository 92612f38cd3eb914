"""The strategy and compression of an elastic run, which the script sets and its job can override."""

from __future__ import annotations

import os
from typing import Any

import msgspec

from distroml.errors import InvalidSpec
from distroml.runtime.control.relay_wire import Welcome
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.line import DIRECTORY, Line
from distroml.spec import Compression, Distributed, JobSpec, convert_spec


def is_option(given: object) -> bool:
    """Return whether a ``strategy``, ``compression`` or ``reduction`` argument is a setting.

    Any other value is an object to register, as it would be under any other keyword.
    """
    if isinstance(given, dict):
        return not given.keys().isdisjoint(("method", "enabled"))
    return isinstance(given, str)


def as_spec(
    strategy: object = "data_parallel",
    compression: object = "none",
    reduction: object = "deterministic",
) -> JobSpec:
    """Validate the options of ``elastic`` by a job's rules, and return them as a specification.

    Raises:
        InvalidSpec: an option is invalid.
    """
    if reduction not in ("deterministic", "fast"):
        raise InvalidSpec(
            f"The reduction of distroml.elastic must be 'deterministic' or 'fast', not {reduction!r}.",
            field="reduction",
        )
    return _spec(str(reduction), distributed={"strategy": strategy}, compression=compression)


def within_job(own: JobSpec, job: Welcome) -> JobSpec:
    """Return the script's ``own`` options, overridden by those that the job sets.

    Raises:
        InvalidSpec: the combination is invalid.
    """
    distributed, compression = job.distributed, job.compression
    if distributed.strategy == Distributed().strategy:
        distributed = msgspec.structs.replace(distributed, strategy=own.distributed.strategy)
    if compression == Compression():
        compression = own.compression
    elif own.compression not in (Compression(), compression):
        say("distroml: the job's compression overrides the script's")
    resources = {"workers": job.workers}
    return _spec(
        own.distributed.reduction,
        distributed=distributed,
        compression=compression,
        resources=resources,
        hang_limit_s=job.hang_limit_s,
        topology=job.topology,
    )


def tell_worker(spec: JobSpec, copy_every: int = 1) -> None:
    """Report to the worker that the loop is running, whether its state is sharded, and how often it is copied.

    This opens a separate ``Line``, because the process's ``Rank`` object may come from an older installed version.
    """
    if directory := os.environ.get(DIRECTORY):
        has_feedback = spec.compression.has_error_feedback
        interval = spec.compression.copy_every_n_steps if has_feedback else copy_every
        Line(directory).tell(
            "ElasticLoop", has_feedback or spec.distributed.kind == "zero", interval
        )


def _spec(reduction: str, **fields: Any) -> JobSpec:
    spec = convert_spec({"script": "python train.py", **msgspec.to_builtins(fields, enc_hook=repr)})
    # Set this after validation, which does not allow the field in a script job.
    distributed = msgspec.structs.replace(spec.distributed, reduction=reduction)
    return msgspec.structs.replace(spec, distributed=distributed)
