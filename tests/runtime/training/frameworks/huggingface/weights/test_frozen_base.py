"""A LoRA's adapter names the base that it was trained on, whatever has become of the model since; without workers."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub import constants
from msgspec.structs import replace
from safetensors.torch import load_file, save_file

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.runtime.training.frameworks.huggingface.export import export
from distroml.runtime.training.frameworks.huggingface.weights import companions
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.spec import InitFrom
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start
from tests.runtime.training.frameworks.huggingface.test_export import SAMPLES, changed

pytestmark = pytest.mark.frameworks

OLD, NEW = "ab" * 20, "cd" * 20
ALONE = SimpleNamespace(
    group=SimpleNamespace(generation=2), rank=0, world_size=1, all_gather=lambda own: [own]
)
Publish = Callable[[str], None]


@pytest.fixture
def publish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Publish:
    """Moves the main branch of team/tiny to a commit, each of which has other weights."""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    repository = tmp_path / "models--team--tiny"
    (repository / "refs").mkdir(parents=True)

    def published(commit: str) -> None:
        models.llama(repository / "snapshots" / commit, seed=commit == NEW)
        (repository / "refs" / "main").write_text(commit)

    published(OLD)
    return published


def built(start: Start, model: Any, **section: Any) -> Any:
    adapter = start(SAMPLES, model, **{"lora": {}} | section)
    adapter.build_model(adapter.spec)
    return adapter.companions


def change_one_weight(folder: Path) -> None:
    tensors = {name: one.clone() for name, one in load_file(folder / "model.safetensors").items()}
    tensors["model.layers.1.self_attn.q_proj.weight"][3, 3] += 1
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


@pytest.mark.parametrize("section", [{}, {"lora": {"lora_dropout": 0.1}}, {"revision": "main"}])
def test_a_continued_lora_names_the_commit_that_it_began_with(
    start: Start, publish: Publish, monkeypatch: pytest.MonkeyPatch, section: Any
) -> None:
    said: list[str] = []
    monkeypatch.setattr(companions, "say", said.append)
    state = built(start, "team/tiny").state_dict()
    publish(NEW)
    for _ in ("the job that continues", "a newcomer of that"):
        later = built(start, "team/tiny", **section)
        later.load_state_dict(state)
        state = later.state_dict()
        config = json.loads(companions.unpacked(state["files"])["adapter_config.json"])
        assert (config["revision"], state["commit"], later.problem) == (OLD, OLD, None)
        assert "keeps the frozen weights" in said.pop()


def test_a_lora_is_not_continued_on_another_commit(start: Start, publish: Publish) -> None:
    state = built(start, "team/tiny").state_dict()
    publish(NEW)
    later = built(start, "team/tiny", revision=NEW)
    later.load_state_dict(state)
    assert f"huggingface.revision to {OLD}" in str(later.problem)


def test_a_lora_is_not_continued_with_other_settings_on_a_changed_folder(
    start: Start, tmp_path: Path
) -> None:
    state = built(start, models.llama(tmp_path)).state_dict()
    for is_changed in (False, True):
        models.llama(tmp_path, seed=is_changed)
        later = built(start, tmp_path, lora={"lora_dropout": 0.1})
        later.load_state_dict(state)
        assert ("restore its folder" in str(later.problem)) == is_changed


def test_trained_biases_do_not_become_part_of_the_base(start: Start) -> None:
    later = built(start, "llama")
    later.load_state_dict(built(start, "llama", lora={"bias": "all"}).state_dict())
    assert later.problem.field == "huggingface.lora.bias"


def test_a_state_without_a_digest_of_its_base_stays_as_it_is(start: Start) -> None:
    state, later = built(start, "llama").state_dict(), built(start, "llama")
    state.pop("weights_sha256", None)
    later.load_state_dict(state)
    assert (later.state_dict().keys(), later.problem) == (state.keys(), None)


@pytest.mark.parametrize("is_changed", [False, True])
def test_only_the_weights_of_a_lora_are_taken_if_their_base_is_the_same(
    start: Start, tmp_path: Path, is_changed: bool
) -> None:
    folder = models.llama(tmp_path / "model")
    trained, _ = changed(start(SAMPLES, folder, lora={}), tmp_path)
    if is_changed:
        change_one_weight(folder)
    later = start(SAMPLES, folder, lora={})
    later.spec = replace(later.spec, init_from=InitFrom(job="earlier", weights_only=True))
    first = first_weights_of(later)
    first.of_job = lambda _: trained.state_dict()
    later.new_state()
    if is_changed:
        with pytest.raises(InvalidSpec, match=r"layers\.1\.self_attn\.q_proj.*--merge"):
            later.set_up(ALONE)
    else:
        later.set_up(ALONE)
    first.close()


def test_an_adapter_is_not_exported_for_a_folder_that_has_changed(
    start: Start, tmp_path: Path
) -> None:
    folder = models.llama(tmp_path / "model")
    _, request = changed(start(SAMPLES, folder, lora={}), tmp_path)
    change_one_weight(folder)
    with pytest.raises(InvalidRequest, match=r"layers\.1\.self_attn\.q_proj.*--merge"):
        export(request)
    export(request._replace(merge=True))
    folder.rename(tmp_path / "elsewhere")
    export(request._replace(output=tmp_path / "adapter"))


def test_an_adapter_is_not_exported_for_a_commit_with_other_weights(
    start: Start, publish: Publish, tmp_path: Path
) -> None:
    _, request = changed(start(SAMPLES, "team/tiny", lora={}), tmp_path)
    publish(NEW)
    export(request)
    change_one_weight(tmp_path / "models--team--tiny" / "snapshots" / OLD)
    with pytest.raises(InvalidRequest, match="--merge"):
        export(request)


@pytest.mark.parametrize(
    ("model", "section"),
    [
        ("mixtral", {"lora": {"target_modules": "all-linear"}}),
        ("marian", {"task": "seq2seq", "lora": {"target_modules": ["q_proj"], "bias": "all"}}),
        ("judge", {"task": "masked_lm", "lora": {}, "dtype": "bfloat16", "args": {"bf16": True}}),
    ],
)
def test_what_is_converted_new_or_trained_is_no_change_of_the_base(
    start: Start, tmp_path: Path, model: str, section: Any
) -> None:
    export(changed(start(SAMPLES, model, **section), tmp_path)[1])
