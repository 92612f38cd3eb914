"""The specifications of these tests."""

from tests.runtime.training.strategies.harness import job

ADAPTERS = "tests.runtime.training.health.divergence.spiking"
STRATEGIES = {
    "data_parallel": {},
    "zero": {"distributed": {"strategy": "zero"}},
    "gathering": {"distributed": {"strategy": "zero", "gather_after_update": True}},
    "fsdp": {"distributed": {"strategy": "fsdp"}},
    "hsdp": {"distributed": {"strategy": "hsdp"}},
    "pipeline": {"distributed": {"strategy": "pipeline"}},
    "tensor": {"distributed": {"strategy": "tensor"}},
    "topk": {"compression": {"method": "topk"}},
    "powersgd": {"compression": {"method": "powersgd", "copy_every_n_steps": 1}},
    "fp16": {"precision": "fp16"},
    "local_sgd": {"distributed": {"strategy": "local_sgd", "sync_every_n_steps": 4}},
    "diloco": {"distributed": {"strategy": "diloco", "sync_every_n_steps": 2}},
    "parameter_server": {"distributed": {"strategy": "parameter_server", "max_staleness": 2}},
}


def spoiled(steps, strategy="data_parallel", *, workers=4, fields=None, **health):
    """A job of ``spiking.Builtin``."""
    small = {
        "model_options": {"hidden": 16, "layers": 4},
        "dataset_options": {"samples": 2048, "features": 8, "classes": 4},
    }
    return job(
        workers=workers,
        entrypoint=f"{ADAPTERS}:Builtin",
        params={"spoiled": steps},
        health=health,
        **small | STRATEGIES[strategy] | (fields or {}),
    )


def result_of(played):
    outcome = played.outcome
    return outcome.step, outcome.state_digest, outcome.sample_digest, outcome.skipped_steps
