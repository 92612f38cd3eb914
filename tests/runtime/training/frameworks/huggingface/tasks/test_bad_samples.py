"""A bad sample is named, before training if the job will read it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from distroml.errors import InvalidDataset
from distroml.runtime.training.batches.registered import RegisteredBatches
from distroml.runtime.training.frameworks.huggingface.tasks import bad_samples
from distroml.runtime.training.frameworks.huggingface.weights import progress
from tests.runtime.datasets.tasks.chat_models import write_lines
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.tasks.adapters import adapter_for

pytestmark = pytest.mark.frameworks

GOOD = [{"text": "a" * (1 + at % 3), "target": "b", "label": at % 2} for at in range(80)]
NAMED = r"^Sample #70 of \S+ \(data.jsonl, line 71\) "
ALONE = SimpleNamespace(
    rank=0,
    world_size=1,
    shards=SimpleNamespace(mine=[0], count=1),
    all_gather=lambda own: [own],
    check_generation=lambda: None,
)


def with_bad(change: Any) -> list[Any]:
    return [*GOOD[:70], GOOD[70] | change, *GOOD[71:]]


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("models")
    found = {"causal_lm": models.llama(root / "llama"), "seq2seq": models.flan(root / "flan")}
    return found | dict.fromkeys(("masked_lm", "classification"), models.bert(root / "bert"))


@pytest.fixture
def start(folders: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(progress, "report_while", lambda *_: None)

    def started(
        change: Any = None, section: Any = None, generation: int = 1, done: int = 0, **fields: Any
    ) -> Any:
        data = write_lines(tmp_path / "data.jsonl", with_bad(change or {"text": None}))
        section = {"task": "causal_lm"} | (section or {})
        join = SimpleNamespace(generation=generation, steps_done=done)
        adapter = adapter_for(
            data,
            folders[section["task"]],
            section,
            join=join,
            resources={"workers": 1},
            seed=2,  # the bad sample comes in the middle of the epoch
            **fields,
        )
        adapter.build_model(adapter.spec)
        group = SimpleNamespace(generation=generation, wait_for_slowest=lambda: None)
        adapter.set_up(SimpleNamespace(**vars(ALONE), group=group))
        return adapter

    return started


def failing_step(adapter: Any) -> int:
    """Read batches as training does, and return the step, from 1, whose error names the sample."""
    source = RegisteredBatches(adapter.build_dataset(adapter.spec), 8, adapter.spec.seed)
    read: list[Any] = []
    with pytest.raises(InvalidDataset, match=NAMED):
        read.extend(source.at(step, ALONE) for step in range(10))
    return len(read) + 1


@pytest.mark.parametrize(
    ("change", "section", "words"),
    [
        ({"messages": [{"text": "a"}]}, {}, "has neither role and content"),
        (
            {"messages": [{"role": "assistant", "content": [{"text": "a"}]}]},
            {},
            "has a content in parts",
        ),
        ({"text": None, "instruction": "a"}, {}, "has no output"),
        ({"input_ids": [1, 999]}, {}, "has tokens up to 999"),
        ({"input_ids": [[1], [1, 2]]}, {}, "cannot be tokenized"),
        ({"text": None}, {"task": "masked_lm"}, "has no 'text'"),
        ({"target": ["b"]}, {"task": "seq2seq"}, "has no text in 'target'"),
        ({"label": 2}, {"task": "classification", "labels": ["a", "b"]}, "has the label 2"),
        ({"label": -1}, {"task": "classification"}, "has the label -1"),
        ({"label": None}, {"task": "classification"}, "has no 'label'"),
    ],
)
def test_each_task_names_a_bad_sample_before_training(
    start: Any, change: Any, section: Any, words: str
) -> None:
    with pytest.raises(InvalidDataset, match=NAMED + words):
        start(change, section)


def test_only_a_job_that_reaches_the_sample_is_refused(start: Any) -> None:
    step = failing_step(start(generation=2))  # a recovery does not check again
    assert 1 < step < 10
    start(steps=step - 1)
    start(steps=10, done=step)
    start(steps=10, health={"skip_steps": [step]})
    with pytest.raises(InvalidDataset, match=NAMED):
        start(steps=step, done=step - 1)


def test_a_job_that_may_end_early_is_warned(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []
    monkeypatch.setattr(bad_samples, "say", logged.append)
    start(time_limit_s=600)
    (warning,) = logged
    assert "unless it ends early, the job will fail: Sample #70" in warning


def test_a_sample_beyond_the_limit_is_named_when_it_is_read(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bad_samples, "TRAINING_LIMIT_S", 0)
    assert failing_step(start()) > 1


def test_a_sample_of_the_held_out_share_has_its_number_in_the_whole_dataset(start: Any) -> None:
    section = {"args": {"val_set_size": 78}}
    with pytest.raises(InvalidDataset, match=NAMED):
        start(section=section)
    with pytest.raises(InvalidDataset, match=NAMED):
        start(section=section, generation=2).holdout.batch(np.arange(78))


@pytest.mark.integration("trained")
@pytest.mark.parametrize("use", ["trained", "held_out"])
def test_a_job_fails_before_its_first_step(node: Node, folders: dict[str, Path], use: str) -> None:
    bad, section = node.dataset(with_bad({"text": None})), {"model": folders["causal_lm"]}
    if use == "trained":
        job_id = node.submit(bad, section | {"args": {"per_device_train_batch_size": 1}})
    else:
        job_id = node.submit(node.dataset(GOOD), section, dataset_options={"evaluate_on": bad})
    job = node.end_of(job_id, "FAILED")
    assert f"Sample #70 of {bad}@1 ({bad}.jsonl, line 71) has no" in job["reason"]
    assert job["step"] == 0
