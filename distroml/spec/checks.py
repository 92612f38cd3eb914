"""Validation of a job specification beyond its field types: choices, combinations and unsupported features."""

from __future__ import annotations

import functools
import math
import re
from typing import TYPE_CHECKING, Any, NoReturn

from msgspec import Struct

from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import MAX_SHOWN, field_types, meant
from distroml.errors import InvalidSpec, NotBuilt
from distroml.spec.datasets import check_dataset, check_transform, dataset_text, is_built_in
from distroml.spec.fields.sections import ALIASES, MAX_WORKERS, METHODS, SCHEDULES, STRATEGIES
from distroml.spec.gpus import VISIBLE_GPUS, model_words
from distroml.spec.health import ON_DIVERGENCE, check_health
from distroml.spec.node_labels import check_selector, check_topology
from distroml.spec.scripts import check_script
from distroml.spec.store_urls import parse_store
from distroml.spec.strategies import check_strategy
from distroml.spec.tracking import check_tracking

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

_ENTRYPOINT = re.compile(r"[A-Za-z_][\w]*(\.[A-Za-z_][\w]*)*:[A-Za-z_][\w]*\Z")

CHOICES: dict[str, tuple[str, ...]] = {
    "framework": ("pytorch", "huggingface", "jax", "tensorflow"),
    "distributed.strategy": (*STRATEGIES, *ALIASES),
    "distributed.schedule": SCHEDULES,
    "compression.method": tuple(METHODS),
    "distributed.backend": ("gloo", "nccl"),
    "distributed.reduction": ("deterministic", "fast"),
    "param_dtype": ("bf16", "fp16"),
    "hyperparameters.optimizer": ("adam", "adamw", "sgd"),
    "checkpointing.best_is": ("min", "max"),
    "early_stopping.best_is": ("min", "max"),
    "health.slow_ranks": ("move", "report", "off"),
    "precision": ("fp32", "bf16", "fp16"),
    "checkpointing.compression": ("none", "zstd"),
    "model": ("mlp", "cnn", "transformer"),
    "health.on_divergence": tuple(ON_DIVERGENCE),
    "topology.pack": ("zone", "rack", "switch"),
    "topology.spread": ("zone", "rack", "switch"),
}
"""The allowed values of each field that has a fixed set of them."""
_CHOICE_FIELDS = [(path, *path.rpartition(".")[::2], values) for path, values in CHOICES.items()]
# which built-in models can read which built-in datasets
_READS: dict[str, tuple[str, ...]] = {
    "mlp": ("synthetic", "digits"),
    "cnn": ("synthetic", "digits"),
    "transformer": ("text",),
}


class Option(Struct, frozen=True, gc=False):
    """One option of a built-in model or dataset: type, default and inclusive range."""

    default: bool | int | float | str
    low: float | None = None
    high: float | None = None


REGISTERED = "(registered)"
"""The key in ``DATASET_OPTIONS`` for the options of all registered datasets."""

MODEL_OPTIONS: dict[str, dict[str, Option]] = {
    "mlp": {"hidden": Option(128, 1, 65_536), "layers": Option(2, 1, 64)},
    "cnn": {"channels": Option(16, 1, 4096), "dropout": Option(0.0, 0.0, 0.95)},
    "transformer": {
        "layers": Option(2, 1, 96),
        "heads": Option(4, 1, 128),
        "width": Option(64, 8, 16_384),
        "context": Option(64, 2, 8192),
        "dropout": Option(0.0, 0.0, 0.95),
    },
}
DATASET_OPTIONS: dict[str, dict[str, Option]] = {
    "synthetic": {
        "samples": Option(8192, 1, 1_000_000_000),
        "features": Option(64, 1, 65_536),
        "classes": Option(10, 2, 65_536),
    },
    "digits": {"holdout": Option(0.2, 0.01, 0.9), "noise": Option(0.0, 0.0, 1.0)},
    "text": {
        "path": Option(""),
        "max_bytes": Option(1_048_576, 1024, 1_073_741_824),
        "holdout": Option(0.05, 0.01, 0.9),
    },
    REGISTERED: {
        "transform": Option(""),
        "inputs": Option(""),
        "targets": Option(""),
        "evaluate_on": Option(""),
        "classes": Option(0, 0, 65_536),
        "side": Option(32, 1, 1024),
        "vocabulary": Option(0, 0, 2**24),
    },
}
_ONLY_FOR = {"classes": ("mlp", "cnn"), "side": ("mlp", "cnn"), "vocabulary": ("transformer",)}
"""Options of registered datasets that not all built-in models read."""


_OPTION_TYPES: dict[str, type] = {
    f"{field}.{name}": type(option.default)
    for field, tables in (("model_options", MODEL_OPTIONS), ("dataset_options", DATASET_OPTIONS))
    for table in tables.values()
    for name, option in table.items()
}
"""Types of the options of built-in models and datasets by dotted path; those of one name have one type."""


def value_types(kind: type[Struct], *, has_program: bool) -> dict[str, type]:
    """Return the types of a specification's scalar fields, by dotted path.

    Args:
        has_program: whether the job has an entrypoint. It then defines its own options, so the built-in ones are
            omitted.
    """
    return _plain_types(kind) | ({} if has_program else _OPTION_TYPES)


@functools.cache
def _plain_types(kind: type[Struct]) -> dict[str, type]:
    return dict(field_types(kind))


def check(spec: JobSpec) -> None:
    """Validate a specification's choices and combinations of fields, raising ``InvalidSpec`` or ``NotBuilt``."""
    if spec.image is not None or spec.mounts:
        from distroml.spec.frameworks.containers import check_container  # few jobs need it

        check_container(spec)
    check_script(spec)
    _check_size(spec)
    check_tracking(spec.tracking)
    check_selector(spec.node_selector)
    _check_backend(spec)
    _check_gpus(spec)
    _check_choices(spec)
    check_topology(spec.topology, one_node=spec.resources.one_node)
    _check_backfill(spec)
    _check_framework(spec)
    check_dataset(spec)
    check_strategy(spec)
    check_health(spec)
    if spec.script is not None:
        _check_store(spec)
        _check_workers(spec)
        return
    _check_store(spec)
    _check_batch(spec)
    _check_finite("model_options", spec.model_options)
    _check_finite("dataset_options", spec.dataset_options)
    start = spec.init_from
    if start is not None and (start.job is None) == (start.file is None):
        raise InvalidSpec(
            "init_from needs either 'job', the id of another job, or 'file', the path of a file of weights.",
            field="init_from",
        )
    if start is not None and start.file is not None and start.step is not None:
        raise InvalidSpec(
            "init_from.step is for another job's checkpoints; a file of weights has none.",
            field="init_from.step",
        )
    stopping = spec.early_stopping
    if stopping is not None and not math.isfinite(stopping.min_delta):
        raise InvalidSpec(
            "early_stopping.min_delta must be a finite number.", field="early_stopping.min_delta"
        )
    _check_workers(spec)
    if spec.entrypoint is not None:
        if not _ENTRYPOINT.match(spec.entrypoint) or len(spec.entrypoint) > 255:
            raise InvalidSpec(
                f"entrypoint must look like 'package.module:AdapterClass', not {spec.entrypoint!r}.",
                field="entrypoint",
            )
        return
    if spec.huggingface is None:
        _check_built_in_model(spec)


def _check_framework(spec: JobSpec) -> None:
    """Run the checks of the job's framework. They are imported lazily, because every command imports this module."""
    if spec.framework == "huggingface" or spec.huggingface is not None:
        from distroml.spec.frameworks.fine_tunes.checks import check_fine_tune

        check_fine_tune(spec)
    elif spec.framework != "pytorch":
        from distroml.spec.frameworks.arrays import check_array_framework

        check_array_framework(spec)


def _check_built_in_model(spec: JobSpec) -> None:
    if is_built_in(spec.dataset) and spec.dataset not in _READS[spec.model]:
        raise InvalidSpec(
            f"model '{spec.model}' cannot read dataset '{spec.dataset}'; "
            f"it reads: {', '.join(_READS[spec.model])}.",
            field="dataset",
        )
    _check_options("model_options", spec.model, spec.model_options, MODEL_OPTIONS[spec.model])
    owner = dataset_text(spec.dataset)
    _check_options("dataset_options", owner, spec.dataset_options, dataset_options_of(spec))
    if transform := spec.dataset_options.get("transform"):
        check_transform(transform, "dataset_options.transform")
    if spec.model == "transformer":
        width, heads = (option_value(spec, "model", name) for name in ("width", "heads"))
        if int(width) % int(heads):
            raise InvalidSpec(
                f"model_options.width ({width}) must be a multiple of model_options.heads ({heads}).",
                field="model_options.width",
            )


def _check_store(spec: JobSpec) -> None:
    parse_store(spec.checkpointing.store, "checkpointing.store")
    saving = spec.checkpointing
    if saving.replicas is not None and saving.store != "local":
        raise InvalidSpec(
            "checkpointing.replicas is for the store 'local', whose copies the nodes keep; leave it out "
            "with a store of another kind.",
            field="checkpointing.replicas",
        )


def _check_size(spec: JobSpec) -> None:
    if spec.script is None and (workers := spec.resources.workers) > MAX_WORKERS:
        raise InvalidSpec(
            f"resources.workers must be at most {MAX_WORKERS}, not {workers}; only a job with a script can have more.",
            field="resources.workers",
        )


def _check_workers(spec: JobSpec) -> None:
    fewest = spec.resources.min_workers
    if fewest is not None and fewest > spec.resources.workers:
        raise InvalidSpec(
            f"resources.min_workers ({fewest}) must not exceed resources.workers ({spec.resources.workers}).",
            field="resources.min_workers",
        )


def _check_batch(spec: JobSpec) -> None:
    knobs, workers = spec.hyperparameters, spec.resources.workers
    if knobs.batch_size < workers:
        raise InvalidSpec(
            f"hyperparameters.batch_size ({knobs.batch_size}) is the global batch and "
            f"must be at least resources.workers ({workers}), so that each rank has a sample.",
            field="hyperparameters.batch_size",
        )
    if knobs.batch_size < workers * knobs.accumulate:
        raise InvalidSpec(
            f"hyperparameters.accumulate ({knobs.accumulate}) cuts each worker's share of a batch into so many parts: "
            f"hyperparameters.batch_size ({knobs.batch_size}) must be at least {workers * knobs.accumulate}, so that each "
            "part has a sample.",
            field="hyperparameters.accumulate",
        )


def dataset_options_of(spec: JobSpec) -> dict[str, Option]:
    """Return the dataset options that are valid for a job with a built-in model."""
    if is_built_in(spec.dataset):
        return DATASET_OPTIONS[str(spec.dataset)]
    options = DATASET_OPTIONS[REGISTERED].items()
    return {
        name: option for name, option in options if spec.model in _ONLY_FOR.get(name, (spec.model,))
    }


def option_value(spec: JobSpec, part: str, name: str) -> bool | int | float | str:
    """Return the value or default of a built-in model's or dataset's option. ``part`` is 'model' or 'dataset'."""
    options, table = (
        (spec.model_options, MODEL_OPTIONS[spec.model])
        if part == "model"
        else (spec.dataset_options, dataset_options_of(spec))
    )
    return options.get(name, table[name].default)


def _check_choices(spec: JobSpec) -> None:
    for path, parent, name, available in _CHOICE_FIELDS:
        part = getattr(spec, parent) if parent else spec
        value = None if part is None else getattr(part, name)
        is_free = path == "model" and (
            spec.entrypoint is not None or spec.framework == "huggingface"
        )
        if value is None or value in available or is_free:
            continue
        _refuse_choice(path, value, available)


def _check_backfill(spec: JobSpec) -> None:
    if spec.backfill and spec.time_limit_s is None:
        raise InvalidSpec(
            "backfill needs time_limit_s (--time-limit): nothing else tells that the job ends in time.",
            field="backfill",
        )


def _check_backend(spec: JobSpec) -> None:
    if spec.distributed.backend == "mpi":
        raise NotBuilt(
            "distributed.backend 'mpi' is not available for jobs: MPI cannot replace a worker that is lost. Use gloo or "
            "nccl. A program that mpirun starts gets the calls of dist on MPI from distroml.communicator().",
            field="distributed.backend",
        )


def _check_gpus(spec: JobSpec) -> None:
    """Reject GPU settings that are unsupported, contradictory or without effect."""
    resources = spec.resources
    if (gpus := resources.gpus_per_worker) > 1:
        raise NotBuilt(
            f"resources.gpus_per_worker must be 0 or 1. For {gpus * resources.workers} GPUs, ask for as many "
            "resources.workers; distributed.strategy spreads a model over them.",
            field="resources.gpus_per_worker",
        )
    if resources.gpu_model and not model_words(resources.gpu_model):
        raise InvalidSpec(
            f"resources.gpu_model must have a word of a model that 'distroml gpus' lists, not {resources.gpu_model!r}.",
            field="resources.gpu_model",
        )
    chosen = {
        "resources.gpu_model": bool(resources.gpu_model),
        "resources.deterministic_kernels": not resources.deterministic_kernels
        and spec.script is None,
    }
    for field, is_set in chosen.items():
        if is_set and spec.backend != "nccl":
            raise InvalidSpec(
                f"{field} is for jobs with GPUs; add --gpus-per-worker 1, or leave it out.",
                field=field,
            )
    # Adapters may combine the variable with gpus_per_worker: they have always claimed one of the GPUs that it lists.
    if spec.names_gpus and (resources.gpu_model or (gpus and spec.script is not None)):
        field = "resources.gpu_model" if resources.gpu_model else "resources.gpus_per_worker"
        raise InvalidSpec(
            f"With {field} the cluster chooses the GPUs and sets {VISIBLE_GPUS}; leave that variable out.",
            field=field,
        )


def _refuse_choice(path: str, value: str, available: tuple[str, ...]) -> NoReturn:
    allowed = ", ".join(available)
    raise InvalidSpec(
        f"{path} must be one of: {allowed}; not '{value}'{meant(value[:MAX_SHOWN], available)}.{lookalike(value)}",
        field=path,
    )


def _check_finite(field: str, options: dict[str, Any]) -> None:
    for name, value in options.items():
        if isinstance(value, float) and not math.isfinite(value):
            path = f"{field}.{name}"
            raise InvalidSpec(f"{path} must be a finite number, not {value}.", field=path)


def _check_options(
    field: str, owner: str, options: dict[str, Any], table: dict[str, Option]
) -> None:
    for name, value in options.items():
        path = f"{field}.{name}"
        option = table.get(name)
        if option is None:
            known = ", ".join(table) or "none"
            raise InvalidSpec(f"'{owner}' has no option '{name}'; it has: {known}.", field=path)
        wanted = type(option.default)
        fits = type(value) is wanted or (wanted is float and type(value) is int)
        if not fits:
            raise InvalidSpec(
                f"{path} must be of type {wanted.__name__}, not {value!r}.", field=path
            )
        low, high = option.low, option.high
        if low is not None and high is not None and not low <= value <= high:
            raise InvalidSpec(f"{path} must be {low:g} to {high:g}, not {value}.", field=path)
