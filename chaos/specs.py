"""The specs of the jobs that a run trains, which are small, varied and bitwise reproducible.

Each name has one spec and one seed, so every job with that name must match the undisturbed result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

PATIENCE = 10_000
"""The ``max_restarts`` of all jobs, high enough that injected faults never exhaust it."""
VICTIM = "victim"
"""The name of the job that trains until a client cancels or stops it."""
RESULT = "result"
"""The name of the jobs of ``chaos.pools``, which are checked by pool audits instead of against a reference."""

Spec = dict[str, Any]

FILE, OBJECTS = "file", "s3"
_STORES: dict[str, tuple[str, ...]] = {
    "text": (FILE,),
    "cnn": (OBJECTS,),
    "wide": (OBJECTS, FILE),
    "cold": (FILE,),
}
"""Each job's checkpoint stores in order of preference. The fallback is the nodes' own disks."""
_SAVING = {"every_n_steps": 40, "keep_last": 3, "keep_every_n_steps": 200}

TRAINED: dict[str, Spec] = {
    "digits-elastic": {
        "model": "mlp",
        "model_options": {"hidden": 128, "layers": 3},
        "dataset": "digits",
        "resources": {"workers": 2, "min_workers": 1},
        "hyperparameters": {"batch_size": 64, "epochs": 100},
        "steps": 800,
        "seed": 11,
    },
    "text": {
        "model": "transformer",
        "model_options": {"layers": 1, "heads": 2, "width": 32, "context": 32, "dropout": 0.1},
        "dataset": "text",
        "dataset_options": {"max_bytes": 65_536},
        "resources": {"workers": 2},
        "hyperparameters": {"batch_size": 8, "epochs": 100, "optimizer": "adamw"},
        "steps": 400,
        "seed": 12,
    },
    "cnn": {
        "model": "cnn",
        "model_options": {"channels": 4, "dropout": 0.2},
        "dataset": "digits",
        "dataset_options": {"noise": 0.05},
        "precision": "bf16",
        "resources": {"workers": 2},
        "hyperparameters": {
            "batch_size": 32,
            "epochs": 100,
            "optimizer": "sgd",
            "momentum": 0.9,
            "accumulate": 2,
        },
        "steps": 400,
        "seed": 13,
    },
    "points-lone": {
        "model": "mlp",
        "model_options": {"hidden": 64, "layers": 1},
        "dataset": "synthetic",
        "resources": {"workers": 1},
        "hyperparameters": {"batch_size": 32, "epochs": 1000},
        "steps": 1200,
        "seed": 14,
    },
    "wide": {  # its single shard is large enough to need a multipart upload
        "model": "mlp",
        "model_options": {"hidden": 1200, "layers": 2},
        "dataset": "digits",
        "resources": {"workers": 1},
        "hyperparameters": {"batch_size": 16, "epochs": 100, "optimizer": "adamw"},
        "steps": 160,
        "seed": 16,
    },
}

DATASET = "lines"
"""The name of the optional registered dataset in the object store, and of the job that trains on it."""
_ON_DATASET: Spec = {
    "model": "transformer",
    "model_options": {"layers": 1, "heads": 2, "width": 32, "context": 32},
    "dataset": DATASET,
    "resources": {"workers": 3, "min_workers": 1},
    "hyperparameters": {"batch_size": 12, "epochs": 100, "optimizer": "adamw"},
    "steps": 400,
    "seed": 17,
}

COMPARED, SHARDED_STATE, AUDITED, SAMPLED = "compared", "compared-zero", "audited", "sampled"
SAMPLED_EVERY = 10


def _watched(seed: int, audit_every: int, steps: int = 400, **fields: Any) -> Spec:
    return {
        "entrypoint": "chaos.under_test.harmed:Harmed",
        "resources": {"workers": 3},
        "topology": {"spread": "rack"},
        "hyperparameters": {"batch_size": 24, "epochs": 100, "optimizer": "adamw"},
        "health": {"audit_every_n_steps": audit_every},
        "steps": steps,
        "seed": seed,
        **fields,
    }


WATCHED: dict[str, Spec] = {
    COMPARED: _watched(18, audit_every=0),
    SHARDED_STATE: _watched(19, audit_every=0, distributed={"strategy": "zero"}),
    AUDITED: _watched(20, audit_every=1, steps=200),
    SAMPLED: _watched(21, audit_every=SAMPLED_EVERY),
}
"""The jobs that silent faults target. They run only if such faults are enabled."""

SCRIPTS: dict[str, Spec] = {
    "plain": {
        "script": "python -m chaos.scripts.plain --steps 160",
        "resources": {"workers": 2},
    },
    "sharded": {
        "script": "python -m chaos.scripts.plain --steps 160 --sharded",
        "resources": {"workers": 5, "min_workers": 3},
    },
    "cold": {
        "script": "python -m chaos.scripts.plain --steps 110",
        "resources": {"workers": 5},
        "standby": False,
    },
    "ddp": {
        "script": "python -m chaos.scripts.with_torch --steps 400",
        "resources": {"workers": 2},
    },
    "elastic": {
        "script": "python -m chaos.scripts.with_torch --steps 400 --elastic",
        "resources": {"workers": 2},
    },
}
"""The script jobs. Their code is ``chaos.scripts``, which ``chaos.shipping`` uploads for each job."""
SHARDED = "sharded"
"""The script whose saves are put together from several nodes."""
WITH_TORCH = ("ddp", "elastic")
"""The scripts that import torch, which costs seconds of CPU time at each start."""

_VICTIM: Spec = {
    "model": "mlp",
    "model_options": {"hidden": 16, "layers": 1},
    "dataset": "synthetic",
    "resources": {"workers": 1},
    "hyperparameters": {"batch_size": 8, "epochs": 1_000_000},
    "steps": 1_000_000_000,
    "seed": 15,
}


def spec_of(name: str, stores: Mapping[str, str]) -> Spec:
    """Return the complete spec of the job with this name.

    Args:
        stores: URLs of the stores that all nodes see, by kind.
    """
    spec = (TRAINED | WATCHED | SCRIPTS | {VICTIM: _VICTIM, DATASET: _ON_DATASET})[name]
    urls = [stores[kind] for kind in _STORES.get(name, ()) if kind in stores]
    when = {} if name in SCRIPTS else _SAVING
    saving = {**when, "store": urls[0]} if urls else when
    return {"name": name, "checkpointing": saving, "max_restarts": PATIENCE, **spec}


def kept_in(store: str) -> tuple[str, ...]:
    """Return the names of the jobs that prefer this type of checkpoint store."""
    return tuple(name for name, kinds in _STORES.items() if kinds[0] == store)
