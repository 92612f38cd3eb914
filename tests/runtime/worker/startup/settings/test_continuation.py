"""Another job's state is loaded with changed settings, and then trains as plain torch does with them."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
import torch
from torch import nn

from distroml.errors import InvalidSpec
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.state import lr_schedule
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.strategies.data_parallel import DataParallel
from distroml.runtime.worker.startup.settings import notices, record, user_source
from distroml.runtime.worker.startup.settings.continuation import Continuation, InitialSetup
from distroml.spec import JobSpec, convert_spec
from tests.runtime.worker.startup.settings.adapters import SCHEDULES, Scheduled

INPUTS = torch.linspace(-1, 1, 16).view(4, 4)
EITHER_CHECKPOINT = pytest.mark.parametrize("has_record", [True, False], ids=["today", "release"])


@pytest.fixture(autouse=True)
def no_other_code(monkeypatch: pytest.MonkeyPatch) -> None:
    """Earlier tests have left their adapters' modules in this process."""
    monkeypatch.setattr(user_source, "loaded", lambda: type("Loaded", (), {"modules": {}}))


class Job:
    """A job in this process. Options that are no hyperparameters become ``model_options``."""

    def __init__(self, kind: type[Scheduled] = Scheduled, steps: int = 12, **options: Any) -> None:
        names = options.keys() & {"lr", "optimizer", "weight_decay", "momentum"}
        knobs = {"lr": 0.1} | {name: options.pop(name) for name in names}
        self.adapter, self.log = kind(), []
        self.adapter.spec = convert_spec(
            {
                "entrypoint": "a:B",
                "steps": steps,
                "hyperparameters": knobs,
                "model_options": options,
            }
        )
        self.strategy = DataParallel(self.adapter)
        self.state = self.adapter.new_state()
        self.run = Run(self.state)
        self.settings = record.settings_of(self.adapter.spec, self.adapter, self.state)
        self.beginning = InitialSetup.of(self.settings, self.strategy, self.state)

    @property
    def group(self) -> dict[str, Any]:
        return self.state.optimizer.param_groups[0]

    def train(self, steps: int = 5) -> Job:
        for _ in range(steps):
            self.state.optimizer.zero_grad()
            self.state.model(INPUTS).square().mean().backward()
            self.state.optimizer.step()
            lr_schedule.advance(self.state.scheduler, 1.0)
            self.state.step += 1
        return self

    def after(self, other: Job, has_record: bool = True) -> Job:
        blob = other.run.blob(other.strategy)
        values = json.loads(json.dumps(blob.values))
        if has_record:
            values[record.SETTINGS_VALUE] = other.settings.encoded()
        saved = StateBlob(copy.deepcopy(blob.tensors), values)
        continuation = Continuation(self.beginning, saved, self.log.append)
        self.run.take(self.strategy, continuation.blob, other.state.step)
        continuation.apply(self.strategy, self.run)
        return self


def assert_same_options(job: Job, expected: Job) -> None:
    """Compare those of the next steps."""
    for _ in range(3):
        assert job.group | {"params": None} == expected.group | {"params": None}
        job.train(1), expected.train(1)


def assert_same_weights(job: Job, expected: Job) -> None:
    weights = (each.train(2).state.model.parameters() for each in (job, expected))
    assert all(map(torch.equal, *weights))


@pytest.mark.integration
@EITHER_CHECKPOINT
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_the_rates_are_those_that_the_new_job_would_have_at_that_step(
    schedule: str, has_record: bool
) -> None:
    first = Job(schedule=schedule).train()
    other = "step" if schedule == "cosine" else "cosine"
    for change in ({"lr": 0.003}, {"steps": 24}, {"schedule": other}, {"schedule": "none"}):
        options = {"schedule": schedule} | change
        assert_same_options(Job(**options).after(first, has_record), Job(**options).train())
    unchanged = Job(schedule=schedule).after(first, has_record)
    assert not unchanged.log
    assert_same_weights(unchanged, first)


@EITHER_CHECKPOINT
def test_moments_are_kept_when_options_change(has_record: bool) -> None:
    first = Job().train()
    second = Job(optimizer="adamw", weight_decay=0.5, lr=0.01).after(first, has_record)
    assert "distroml: init_from: lr of the optimizer is 0.01 in place of 0.1." in second.log
    first.group.update(decoupled_weight_decay=True, weight_decay=0.5, lr=0.01)
    assert_same_weights(second, first)


class Chosen(Scheduled):
    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        options, groups = dict(spec.model_options), [{"params": list(model.parameters())}]
        options.pop("schedule", None)
        if options.pop("by_layer", False):
            groups = [{"params": list(model[at].parameters())} for at in (0, 2)]
        if options.pop("copies", False):
            groups.append({"params": [model[0].bias.detach().clone()]})
        rate = (torch.tensor if options.pop("tensor", False) else float)(spec.hyperparameters.lr)
        return getattr(torch.optim, options.pop("name", "Adam"))(groups, rate, **options)


@EITHER_CHECKPOINT
@pytest.mark.parametrize(
    "change", [{"name": "SGD"}, {"name": "Adagrad"}, {"amsgrad": True}, {"by_layer": True}], ids=str
)
def test_another_optimizer_starts_empty(change: dict[str, Any], has_record: bool) -> None:
    first, expected = Job(Chosen).train(), Job(Chosen, **change)
    second = Job(Chosen, **change).train(2).after(first, has_record)
    assert second.log == [notices.NEW_OPTIMIZER]
    expected.state.model.load_state_dict(first.state.model.state_dict())
    assert_same_weights(second, expected)


def test_an_optimizer_with_copies_of_untrained_weights_is_refused() -> None:
    with pytest.raises(InvalidSpec, match=r'weights_only.*model_options.name from null to "SGD"'):
        Job(Chosen, name="SGD", copies=True).after(Job(Chosen, copies=True).train())


def test_a_schedule_that_ends_before_the_checkpoint_is_refused() -> None:
    with pytest.raises(InvalidSpec, match="OneCycleLR does not reach step 5"):
        Job(schedule="cycle", steps=4).after(Job().train())


def test_a_rate_that_is_a_tensor_stays_one() -> None:
    options = {"tensor": True, "schedule": "function"}
    second = Job(Chosen, lr=0.01, **options).after(Job(Chosen, **options).train())
    assert isinstance(second.group["lr"], torch.Tensor)
    assert_same_options(second, Job(Chosen, lr=0.01, **options).train())


def test_skipped_steps_do_not_move_the_schedule() -> None:
    first = Job(schedule="cosine").train()
    first.state.step, first.run.control.skips = 7, ((2, 3), (9, 9))
    options = {"schedule": "cosine", "lr": 0.01}
    assert_same_options(Job(**options).after(first), Job(**options).train())


def test_a_scheduler_that_the_adapter_steps_keeps_its_own_count() -> None:
    first = Job(schedule="cosine").train(2)
    first.state.step, first.run.control.schedules_itself = 10, True
    options = {"schedule": "cosine", "lr": 0.01}
    assert_same_options(Job(**options).after(first), Job(**options).train(2))


def test_plateaus_stay_as_a_factor_that_is_applied_once() -> None:
    first = Job(schedule="plateau").train()
    assert first.group["lr"] == 0.1 / 4
    options = {"schedule": "plateau", "lr": 0.01, "factor": 0.25}
    second = Job(**options).after(first).train().after(first)
    assert second.group["lr"] == Job(**options).after(second).group["lr"] == 0.01 / 4
    assert second.train(2).group["lr"] == 0.01 / 16


def test_what_the_code_has_made_of_the_rate_is_no_change() -> None:
    first = Job(Chosen).train()
    first.group["lr"] /= 2
    assert Job(Chosen, steps=24).after(first).group["lr"] == 0.05
    assert Job(Chosen, lr=0.01).after(first).group["lr"] == 0.005
    unsure = Job(Chosen).after(first, has_record=False)
    assert unsure.group["lr"] == 0.05
    assert "warning: init_from: lr stays 0.05" in unsure.log[0]


class Average:
    def __init__(self, decay: float) -> None:
        self.decay, self.updates = decay, 0

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


class Helped(Scheduled):
    def build_model(self, spec: JobSpec) -> nn.Module:
        self.average, self.critic = Average(spec.model_options["decay"]), nn.Linear(2, 1)
        self.second = self.build_optimizer(spec, self.critic)
        model = super().build_model(spec)
        model.register_buffer("decay", torch.tensor(self.average.decay))
        return model


@pytest.mark.parametrize("optimizer", ["adam", "sgd"])
def test_attributes_follow_and_a_buffer_is_named(optimizer: str) -> None:
    first = Job(Helped, decay=0.9).train()
    first.adapter.average.updates = 5
    second = Job(Helped, decay=0.5, lr=0.01, optimizer=optimizer).after(first)
    assert vars(second.adapter.average) == {"decay": 0.5, "updates": 5}
    assert record.options_of(second.adapter.second) == record.options_of(second.state.optimizer)
    restored = record.adapter_values(second.adapter, second.state)
    (warning,) = notices.of_kept_values(first.settings, second.settings, restored)
    assert "init_from: model.decay: " in warning
    assert "model_options.decay" in warning


class Foreign(Average):
    """A scheduler that is none of torch's, like those of timm."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer
        self.peaks = [
            group.setdefault("initial_lr", group["lr"]) for group in optimizer.param_groups
        ]

    def state_dict(self) -> dict[str, Any]:
        return {"peaks": self.peaks}


class ForeignScheduled(Scheduled):
    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> None:
        self.schedule = Foreign(optimizer)


def test_another_librarys_scheduler_gets_the_new_peak_or_a_warning() -> None:
    first = Job(ForeignScheduled).train()
    second = Job(ForeignScheduled, lr=0.01).after(first)
    assert (second.adapter.schedule.peaks, second.group["lr"]) == ([0.01], 0.01)
    (warning,) = Job(ForeignScheduled, lr=0.01).after(first, has_record=False).log
    assert "initial_lr stays 0.1" in warning


def fine_tune(**args: str) -> record.Settings:
    document = {
        "framework": "huggingface",
        "dataset": "texts",
        "huggingface": {"model": "m", "args": args},
    }
    job = Job()
    return record.settings_of(convert_spec(document), job.adapter, job.state)


def test_a_fine_tunes_optimizer_is_the_same_however_it_is_spelled() -> None:
    first = fine_tune(optim="adamw_8bit", optim_args="a=1,b=2").variant
    assert first == fine_tune(optim="adamw_bnb_8bit", optim_args="b=2, a=1").variant
    assert first != fine_tune(optim="paged_adamw_32bit", optim_args="a=1,b=2").variant


def test_leaving_the_average_of_a_schedule_free_optimizer_behind_gets_a_warning() -> None:
    free = fine_tune(optim="schedule_free_adamw", lr_scheduler_type="constant")
    assert not list(notices.of_fields(free, free, continues=True))
    for now, continues in ((free, False), (fine_tune(), True)):
        assert "not with the average" in list(notices.of_fields(free, now, continues=continues))[-1]
