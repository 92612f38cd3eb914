"""Which trainers are covered is decided from their arguments and classes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from distroml.runtime.script.inside.fronts.frameworks.trainer import coverage

pytestmark = pytest.mark.frameworks


class Trainer:
    is_fsdp_enabled = is_deepspeed_enabled = is_model_parallel = False
    is_distributed_loading_by_transformers = False
    args = model = SimpleNamespace()

    def get_tp_size(self) -> int:
        return 1

    get_cp_size = get_sp_size = get_tp_size


def reason_against(name: str = "Own", trial: object = None, **members: object) -> str | None:
    obstacle = coverage.why_not_trainer(type(name, (Trainer,), members)(), {}, trial)
    return obstacle and str(obstacle)


def test_what_is_not_covered_is_named() -> None:
    assert reason_against() is None
    assert reason_against("KTOTrainer", __module__="trl.trainer.kto_trainer") is None
    assert "hyperparameters" in reason_against(trial={})


def test_grpo_is_covered_only_where_a_new_process_can_generate_the_same() -> None:
    def reason(module: str = "trainer", use_vllm: bool = False, **members: object) -> str | None:
        args = SimpleNamespace(use_vllm=use_vllm)
        return reason_against("GRPO", __module__=f"trl.{module}.grpo_trainer", args=args, **members)

    assert reason(tools=[]) is None
    assert "with use_vllm" in reason(use_vllm=True)
    assert "with tools" in reason(tools=[print])
    assert "with FSDP" in reason(is_fsdp_enabled=True)
    assert "GRPO generates text while it trains" in reason("experimental.gspo_token")


def test_what_splits_the_model_is_named() -> None:
    def sharding(**members: object) -> str | None:
        return coverage.sharding_of(type("Own", (Trainer,), members)())

    assert sharding() is None
    assert sharding(is_fsdp_enabled=True) == "FSDP"
    assert sharding(is_deepspeed_enabled=True) == "DeepSpeed"
    assert "split" in sharding(get_tp_size=lambda _: 2)


def test_the_loader_must_be_accelerates_and_the_optimizer_known() -> None:
    loader, adam = torch.utils.data.DataLoader([0]), torch.optim.Adam([torch.zeros(1)])
    assert "not prepared" in coverage.why_not_prepared(adam, loader).reason
    loader = SimpleNamespace(base_dataloader=loader)
    assert coverage.why_not_prepared(SimpleNamespace(optimizer=adam), loader) is None
    foreign = type("GaLoreAdamW", (), {"__module__": "galore_torch.adamw"})()
    assert "GaLoreAdamW of galore_torch" in coverage.why_not_prepared(foreign, loader).reason


def test_a_sharded_trainer_goes_back_only_with_callbacks_that_are_known() -> None:
    def reason(*modules: str, **arguments: object) -> str | None:
        kind: type = object
        for module in modules:
            kind = type("Callback", (kind,), {"__module__": module})
        handler = SimpleNamespace(callbacks=[kind()])
        trainer = SimpleNamespace(args=SimpleNamespace(**arguments), callback_handler=handler)
        return (obstacle := coverage.why_not_back(trainer)) and str(obstacle)

    assert reason("transformers.trainer_callback", "__main__") is None
    assert "torch.Callback, which may keep" in reason("torch", "__main__")
    assert "hub" in reason(push_to_hub=True)
