"""What is derived from a new model finds its first weights, and nothing is left without values in silence."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    checkpoint_wrapper,
    offload_wrapper,
)
from torch.nn.utils import parametrizations, parametrize
from torch.optim.swa_utils import AveragedModel
from torch.testing import assert_close

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.initialization import initial_weights as module
from distroml.runtime.training.state.initialization.initial_weights import (
    first_weights,
    first_weights_of,
)
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.strategies.mesh.tensor.plan import styles_of
from distroml.spec import JobSpec
from tests.runtime.training.strategies.deriving_adapters import WithMasters
from tests.runtime.training.strategies.harness import job

Code = Callable[[Any, Any], Any]


def net() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))


class Built(FrameworkAdapter):
    """``kept`` is what a function has made of the model, in ``build_model`` or in ``build_optimizer``."""

    kept: Any

    def __init__(
        self,
        make: Callable[[], nn.Module] = net,
        *,
        early: Code | None = None,
        late: Code | None = None,
        device: str = "cpu",
        strategy: str = "data_parallel",
        file: Path | None = None,
    ) -> None:
        start = {"init_from": {"file": str(file)}} if file else {}
        self.spec, self._how = job(strategy, workers=2, **start), (make, early, late, device)

    def build_model(self, spec: JobSpec) -> nn.Module:
        make, early, _, device = self._how
        with torch.device(device):
            model = make()
        if early:
            self.kept = early(self, model)
        return model

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        if late := self._how[2]:
            self.kept = late(self, model)
        return super().build_optimizer(spec, model)


@pytest.fixture
def saved() -> nn.Module:
    model = net()
    model(torch.randn(5, 4))
    nn.init.normal_(model.get_parameter("1.weight"))
    return model


@pytest.fixture
def file(saved: nn.Module, tmp_path: Path) -> Path:
    safetensors.torch.save_file(saved.state_dict(), tmp_path / "first.safetensors")
    return tmp_path / "first.safetensors"


def loaded(_: Any, model: nn.Module) -> Callable[[], Any]:
    other = net().to(next(model.parameters()).device)
    other.load_state_dict(model.state_dict())
    return other.state_dict


def in_closure(_: Any, model: nn.Module) -> Callable[[], Any]:
    anchors = {name: one.detach().clone() for name, one in model.state_dict().items()}
    return lambda: anchors


COPIES: dict[str, Code] = {
    "deepcopy": lambda _, model: copy.deepcopy(model).state_dict,
    "average": lambda _, model: AveragedModel(model).module.state_dict,
    "loaded": loaded,
    "closure": in_closure,
}
PLACES = [("cpu", "data_parallel"), ("meta", "data_parallel"), ("meta", "fsdp")]


@pytest.mark.integration
@pytest.mark.parametrize(("device", "strategy"), PLACES)
@pytest.mark.parametrize("when", ["early", "late"])
@pytest.mark.parametrize("kind", COPIES)
@pytest.mark.usefixtures("strict_job")
def test_a_copy_has_the_weights_of_the_file(
    saved: nn.Module, file: Path, kind: str, when: Any, device: str, strategy: str
) -> None:
    code: Any = {when: COPIES[kind]}
    adapter = Built(device=device, strategy=strategy, file=file, **code)
    state = adapter.new_state()
    assert_close(adapter.kept(), saved.state_dict(), rtol=0, atol=0)
    # A worker that cannot read the file gets the copy with the state.
    other = Built(device=device, strategy=strategy, file=file.with_name("gone"), **code)
    theirs = other.new_state()
    first_weights_of(other).derived.check()  # type: ignore[union-attr]
    if strategy == "data_parallel":
        other.restore_state(theirs, adapter.serialize_state(state))
        assert_close(other.kept(), saved.state_dict(), rtol=0, atol=0)


def test_a_copy_on_the_meta_device_begins_as_the_model_which_stays_hollow() -> None:
    adapter = Built(early=COPIES["deepcopy"], device="meta", strategy="fsdp")
    model = adapter.new_state().model
    assert all(map(is_hollow, model.parameters()))
    assert_close(adapter.kept(), Built(device="meta").new_state().model.state_dict())


def test_a_parameter_has_memory_only_while_it_is_read(saved: nn.Module, file: Path) -> None:
    def read(_: Any, model: nn.Module) -> Any:
        torch.optim.Adagrad(model.parameters())
        return [
            (one.data.norm().item(), sum(other.stride()[0] > 0 for other in model.parameters()))
            for one in model.parameters()
        ]

    adapter = Built(late=read, device="meta", strategy="fsdp", file=file)
    assert all(map(is_hollow, adapter.new_state().model.parameters()))
    assert adapter.kept == [(one.norm().item(), 1) for one in saved.parameters()]


def test_build_optimizer_may_change_weights_and_take_gradients(
    saved: nn.Module, file: Path
) -> None:
    def fisher(_: Any, model: Any) -> Any:
        model[0].bias.data.mul_(2)
        loss = model(torch.eye(4)).square().sum()
        return torch.autograd.grad(loss, list(model.parameters()))

    adapter = Built(late=fisher, device="meta", strategy="fsdp", file=file)
    state = adapter.new_state()
    first_weights_of(adapter).load(state, str(file))
    assert_close(adapter.kept, fisher(None, saved))
    assert_close([one for _, one in first_weights(adapter, state.model)], list(saved.parameters()))


def test_a_copy_keeps_the_digits_that_the_model_gives_up(saved: nn.Module, file: Path) -> None:
    def masters(_: Any, model: nn.Module) -> Any:
        copies = [one.detach().clone() for one in model.parameters()]
        model.bfloat16()
        return copies

    adapter = Built(early=masters, file=file)
    adapter.new_state()
    assert_close(adapter.kept, [one.detach() for one in saved.parameters()], rtol=0, atol=0)


def test_a_teacher_with_weights_of_its_own_keeps_them_and_is_not_saved(file: Path) -> None:
    own = net().state_dict()

    def teacher(_: Any, model: nn.Module) -> Any:
        other = copy.deepcopy(model)
        other.load_state_dict(own)
        return other

    adapter = Built(early=teacher, file=file)
    blob = adapter.serialize_state(adapter.new_state())
    assert_close(adapter.kept.state_dict(), own)
    assert "carried" not in blob.values


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_copy_of_a_table_that_no_file_has_is_no_state(file: Path, device: str) -> None:
    def make() -> nn.Module:
        model: Any = net()
        model.register_buffer("table", torch.ones(2), persistent=False)
        model.register_buffer("original", model.table.clone(), persistent=False)
        model.reset_parameters = lambda: model.table.fill_(1)
        return model  # type: ignore[no-any-return]

    adapter = Built(make, device=device, file=file)
    state = adapter.new_state()
    assert state.model.get_buffer("original").tolist() == [1, 1]
    assert not adapter.serialize_state(state).values.keys() & {"carried", "model"}


def test_what_build_model_computes_from_replaced_weights_fails_only_a_strict_job(
    file: Path, request: Any
) -> None:
    def flat(_: Any, model: nn.Module) -> Any:
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    Built(early=flat, file=file).new_state()
    request.getfixturevalue("strict_job")
    Built(early=flat).new_state()
    with pytest.raises(DistroMLError, match=r"computes self\.kept .* in build_optimizer"):
        Built(early=flat, file=file).new_state()


def test_an_original_keeps_its_weights_and_that_is_said(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    monkeypatch.setattr(module, "say", said.append)

    def make() -> nn.Module:
        adapter.kept = net()
        return copy.deepcopy(adapter.kept)

    adapter = Built(make, file=file)
    first_weights_of(adapter).load(adapter.new_state(), str(file))
    assert "self.kept has the weights that build_model gave the model" in said[0]


def test_a_file_that_comes_after_its_weights_were_used_fails_only_a_strict_job(
    file: Path, request: Any
) -> None:
    late = file.with_name("late.safetensors")
    plain, copying = Built(file=late), Built(late=COPIES["deepcopy"], file=late)
    states = [one.new_state() for one in (plain, copying)]
    file.rename(late)
    assert first_weights_of(plain).load(states[0], str(late)) == len(net().state_dict())
    assert first_weights_of(copying).load(states[1], str(late)) == len(net().state_dict())
    request.getfixturevalue("strict_job")
    with pytest.raises(DistroMLError, match="before the job starts"):
        first_weights_of(copying).load(states[1], str(late))


def test_a_new_state_of_ones_own_finds_the_weights_or_fails_a_strict_job(
    saved: nn.Module, file: Path, strict_job: None
) -> None:
    class Extending(Built):
        def new_state(self) -> TrainState:
            state = super().new_state()
            self.kept = copy.deepcopy(state.model)
            return state

    class Replacing(Built):
        def new_state(self) -> TrainState:
            model = net()
            return TrainState(model, WithMasters(model.parameters()), module=model)

    extending, replacing = Extending(file=file), Replacing(file=file)
    extending.new_state()
    assert_close(extending.kept.state_dict(), saved.state_dict())
    with pytest.raises(DistroMLError, match=r"'master'.*super\(\).new_state"):
        first_weights_of(replacing).load(replacing.new_state(), str(file))


@pytest.mark.frameworks
def test_a_copy_whose_tied_weights_the_file_parts_is_refused(tmp_path: Path) -> None:
    import transformers

    sizes = {"n_embd": 4, "n_layer": 1, "n_head": 1, "vocab_size": 8, "n_positions": 4}

    def make(*, tied: bool = True) -> Any:
        config = transformers.GPT2Config(tie_word_embeddings=tied, **sizes)
        return transformers.GPT2LMHeadModel(config)

    untied = make(tied=False)
    untied.save_pretrained(tmp_path)
    late = Built(make, late=COPIES["deepcopy"], device="meta", strategy="fsdp", file=tmp_path)
    late.new_state()
    assert_close(late.kept(), untied.state_dict())
    with pytest.raises(DistroMLError, match=r"unties 'lm_head\.weight'.*build_optimizer"):
        Built(make, early=COPIES["deepcopy"], file=tmp_path).new_state()


def test_another_model_on_the_meta_device_cannot_be_called() -> None:
    adapter = Built(early=lambda *_: nn.Linear(4, 2, bias=False, device="meta"))
    adapter.new_state()
    with pytest.raises(DistroMLError, match=r"self\.kept is called.*meta device"):
        adapter.kept(torch.ones(1, 4))


def test_an_adapter_with_copies_can_be_pickled_for_a_loader(file: Path) -> None:
    adapter = Built(early=lambda _, model: copy.deepcopy(model), file=file)
    adapter.new_state()
    del adapter._how
    assert_close(pickle.loads(pickle.dumps(adapter)).kept.state_dict(), adapter.kept.state_dict())


# --- the meta device -------------------------------------------------------------------------------------------


class Symmetric(nn.Module):
    def forward(self, weight: torch.Tensor) -> torch.Tensor:
        return weight.triu() + weight.triu(1).T


class Parts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.online = nn.Linear(4, 4)
        self.target = copy.deepcopy(self.online)
        self.recurrent = nn.LSTM(2, 2)  # it has weak references to its parameters
        self.second = nn.Linear(4, 4)
        nn.init.zeros_(self.second.weight)
        self.normed = parametrizations.weight_norm(nn.Linear(4, 4))
        self.symmetric = parametrize.register_parametrization(
            nn.Linear(4, 4), "weight", Symmetric()
        )


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_copies_constants_and_parametrizations_survive_the_meta_device(strategy: str) -> None:
    adapter = Built(Parts, device="meta", strategy=strategy)
    model = adapter.new_state().model
    values = dict(first_weights(adapter, model))
    found = {name: values[one] for name, one in model.named_parameters()}
    assert torch.equal(found["target.weight"], found["online.weight"])
    assert not found.pop("second.weight").any()
    assert all(one.all() and one.isfinite().all() for one in found.values())
    length, direction = (found[f"normed.parametrizations.weight.original{at}"] for at in (0, 1))
    assert_close(length, direction.norm(dim=1, keepdim=True))


def test_averaged_model_created_on_the_meta_device_can_be_updated() -> None:
    def average(_: Any, model: nn.Module) -> Any:
        with torch.device("meta"):
            return AveragedModel(model)

    adapter = Built(early=average, device="meta")
    model = adapter.new_state().model
    adapter.kept.update_parameters(model)
    assert_close(adapter.kept(torch.eye(4)), model(torch.eye(4)))


def test_parameter_hooks_and_attributes_survive_the_meta_device() -> None:
    seen: list[float] = []

    def hook(_: Any, model: Any) -> Any:
        model.weight.mark = "no decay"
        model.weight.register_post_accumulate_grad_hook(lambda one: seen.append(one.grad.item()))
        return model.weight.register_hook(lambda gradient: gradient * 5)

    adapter = Built(lambda: nn.Linear(1, 1), early=hook, device="meta")
    weight: Any = adapter.new_state().model.weight
    weight.sum().backward()
    adapter.kept.remove()
    weight.sum().backward()
    assert (seen, weight.mark) == ([5, 6], "no decay")


def test_meta_tensors_in_a_list_of_a_layer_are_named(warning_job: None, capfd: Any) -> None:
    def make() -> nn.Module:
        model: Any = net()
        model[0].tables = [torch.arange(3)]
        return model  # type: ignore[no-any-return]

    Built(make, device="meta").new_state()
    assert "'0.tables' on the meta device" in "".join(capfd.readouterr())


# --- wrappers --------------------------------------------------------------------------------------------------


def wrapped() -> nn.Module:
    first, norm, last = net()
    inner = checkpoint_wrapper(nn.DataParallel(offload_wrapper(first)))
    compiled: Any = torch.compile(checkpoint_wrapper(norm))
    return checkpoint_wrapper(nn.DataParallel(nn.Sequential(inner, compiled, last)))


@pytest.mark.integration
def test_wrappers_change_no_name_and_no_first_weight() -> None:
    adapters = [Built(make, device="meta") for make in (net, wrapped)]
    states = [one.new_state() for one in adapters]
    plain, other = (one.serialize_state(at) for one, at in zip(adapters, states, strict=True))
    assert_close(other.tensors, plain.tensors, rtol=0, atol=0)
    assert other.values == plain.values
    adapters[1].restore_state(states[1], plain)


def test_a_tensor_plan_may_name_a_wrapper_or_not() -> None:
    model = nn.Sequential(checkpoint_wrapper(net()))
    for pattern in ("*.0", "*._checkpoint_wrapped_module.0"):
        assert list(styles_of(model, {pattern: "colwise"})) == [model[0][0]]  # type: ignore[index]


@pytest.mark.usefixtures("first_arithmetic")
def test_a_job_from_before_keeps_its_names() -> None:
    model = nn.Sequential(checkpoint_wrapper(nn.Linear(1, 1, bias=False)))
    assert list(parameters_by_name(model)) == ["0._checkpoint_wrapped_module.weight"]


@pytest.mark.usefixtures("warning_job")
def test_a_copy_of_weights_that_this_worker_could_not_load_gets_a_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    adapter = Built(file=tmp_path / "gone.safetensors")
    state = adapter.new_state()
    derived = first_weights_of(adapter).derived
    assert derived is not None
    with derived.first_set_up():
        adapter.kept = state.model.get_parameter("0.weight").detach().clone()
    derived.check()
    assert "warning: self.kept was derived from" in "".join(capfd.readouterr())
