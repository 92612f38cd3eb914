"""A field that has no effect is named in a warning, and one that has an effect is not."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.control.worker_side import user_code
from distroml.runtime.training.adapter.builtin.adapter import entry_object, load_adapter
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.worker.startup.settings.ineffective import warnings_for
from distroml.runtime.worker.startup.settings.record import Settings, settings_of
from distroml.spec import convert_spec
from tests.runtime.worker.startup.settings.runs import with_fields

CODE = """\
import torch, distroml

class Usual(distroml.FrameworkAdapter):
    def build_model(self, spec): return torch.nn.Linear(spec.model_options.get("width", 2), 2)
    def build_dataset(self, spec): ...
class Wrapping(Usual):
    def build_optimizer(self, spec, model): return super().build_optimizer(spec, model)
class Own(Usual):
    def build_optimizer(self, spec, model):
        return torch.optim.RMSprop(model.parameters(), lr=0.1, weight_decay=spec.hyperparameters.weight_decay / 2)
    def build_dataloader(self, spec, shard, shards): ...
class OfJax(distroml.JaxAdapter): ...
class Optax(OfJax):
    def build_optimizer(self, spec): ...
"""
OPTIMIZER = {"hyperparameters.lr": 0.5, "hyperparameters.optimizer": "adamw"}


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "forgetful.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "forgetful", raising=False)
    monkeypatch.setattr(user_code, "_loaded", user_code.loaded())
    user_code.note_loaded(None, ())


@pytest.mark.parametrize(
    ("adapter", "effective", "vain"),
    [
        (None, OPTIMIZER, {"hyperparameters.momentum": 0.9}),
        (None, {"hyperparameters.optimizer": "sgd", "hyperparameters.momentum": 0.9}, {}),
        (None, {"steps": 9}, {"hyperparameters.epochs": 2, "health.skip_steps": [10]}),
        (None, {"checkpointing.enabled": False}, {"checkpointing.every_n_steps": 2}),
        (None, {"evaluate_every_n_steps": 2}, {"checkpointing.best_is": "max"}),
        (None, {"compression.enabled": False}, {"compression.method": "topk"}),
        (
            "Usual",
            {"model_options.width": 3},
            {"model_options.widht": 3, "dataset_options.size": 1},
        ),
        ("Usual", OPTIMIZER, {"model": "cnn", "dataset": "digits", "evaluate_every_n_steps": 2}),
        ("Wrapping", OPTIMIZER, {}),
        (
            "Own",
            {"hyperparameters.weight_decay": 0.1},
            OPTIMIZER | {"hyperparameters.batch_size": 8},
        ),
    ],
)
def test_exactly_the_fields_without_effect_are_named(
    adapter: str | None, effective: dict[str, Any], vain: dict[str, Any]
) -> None:
    document = {"entrypoint": f"forgetful:{adapter}"} if adapter else {}
    spec = convert_spec(with_fields(document, effective | vain))
    loaded = load_adapter(spec)
    lines = warnings_for(spec, loaded, settings_of(spec, loaded, loaded.new_state()), spec.steps)
    assert {line.split()[2] for line in lines} == vain.keys()


@pytest.mark.parametrize(("adapter", "count"), [("OfJax", 0), ("Optax", 2)])
def test_fields_that_a_jax_optimizer_ignores_are_named(adapter: str, count: int) -> None:
    document = {"framework": "jax", "entrypoint": f"forgetful:{adapter}"}
    user = entry_object(document["entrypoint"], None)()
    user.spec = convert_spec(with_fields(document, OPTIMIZER))
    bridge = Bridge(user, None)
    bridge.holdout = None
    log = "\n".join(warnings_for(user.spec, bridge, Settings({}, {}, {}), None))
    assert log.count("seems to have no effect") == count
