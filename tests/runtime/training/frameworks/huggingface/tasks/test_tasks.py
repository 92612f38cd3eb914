"""From samples to batches and losses, and the models and data that are refused; without workers."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers
from huggingface_hub import constants

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.runtime.control.worker_side import data_waits
from distroml.runtime.training.frameworks.huggingface import adapter as adapters
from distroml.runtime.training.frameworks.huggingface.adapter import HuggingFaceAdapter
from distroml.runtime.training.frameworks.huggingface.tasks import bad_samples, causal
from distroml.runtime.training.frameworks.huggingface.weights import progress, source
from distroml.runtime.training.frameworks.huggingface.weights.companions import unpacked
from distroml.spec import convert_spec
from distroml.spec.frameworks.huggingface_section import HuggingFace
from tests.runtime.datasets.tasks.chat_models import PLAIN, said, spoken
from tests.runtime.training.frameworks.huggingface import models

pytestmark = pytest.mark.frameworks

BOS, EOS = 1, 2
Start = Callable[..., HuggingFaceAdapter]


class Samples(list[Any]):
    """As much of a registered dataset as a task reads."""

    members: tuple[Any, ...] = ()
    classes: dict[str, tuple[str, ...]] = {}


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("models")
    return {
        "llama": models.llama(root / "llama"),
        "unmarked": models.llama(root / "unmarked", template=PLAIN),
        "base": models.llama(root / "base", template=None),
        "bert": models.bert(root / "bert"),
        "judge": models.bert(root / "judge", ("yes", "maybe", "no")),
        "flan": models.flan(root / "flan"),
        "mixtral": models.mixtral(root / "mixtral"),
        "marian": models.marian(root / "marian"),
        "bart": models.bart(root / "bart"),
        "xlnet": models.xlnet(root / "xlnet"),
    }


@pytest.fixture
def start(folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> Start:
    # Its thread would outlive a test that only builds the model.
    monkeypatch.setattr(progress, "report_while", lambda *_: None)
    monkeypatch.setattr(bad_samples, "name_sample", lambda _, number: f"Sample #{number}")

    def started(
        samples: list[Any], model: str | Path = "llama", **section: Any
    ) -> HuggingFaceAdapter:
        data = samples if isinstance(samples, Samples) else Samples(samples)
        monkeypatch.setattr(adapters, "pinned_dataset", lambda _: data)
        adapter = HuggingFaceAdapter()
        section["model"] = str(folders.get(model, model))
        adapter.spec = convert_spec(
            {"framework": "huggingface", "dataset": "data", "huggingface": section}
        )
        adapter.init_distributed(SimpleNamespace(join=None))
        return adapter

    return started


def learned(adapter: HuggingFaceAdapter, samples: list[Any]) -> list[str]:
    labels = adapter.collate(samples)["labels"]
    return [adapter.companions.tokenizer.decode(row[row != -100]) for row in labels]


def test_a_text_has_one_bos_and_learns_its_eos_although_that_pads(start: Start) -> None:
    samples = [{"text": one} for one in ("cat", "<s>cat</s>", "cat sat on")]
    adapter = start(samples)
    assert learned(adapter, samples) == ["cat</s>", "cat</s>", "cat sat on</s>"]
    batch = adapter.collate(samples)
    assert (batch["input_ids"] == BOS).sum(1).tolist() == [1, 1, 1]
    assert batch["input_ids"][0, -1] == EOS
    assert adapter.build_model(adapter.spec).get_input_embeddings().padding_idx is None


@pytest.mark.parametrize("model", ["llama", "unmarked"])
def test_of_a_chat_only_the_responses_and_their_ends_are_learned(start: Start, model: str) -> None:
    samples = [{"messages": said("hi", "ho", "and", "so")}]
    adapter = start(samples, model, args={"assistant_only_loss": True})
    assert learned(adapter, samples) == ["ho<end>so<end>"]
    assert (adapter.collate(samples)["input_ids"] == BOS).sum() == 1


@pytest.mark.parametrize("only_responses", [True, False])
def test_other_names_of_roles_are_understood_and_an_unknown_one_is_named_once(
    start: Start, capfd: pytest.CaptureFixture[str], only_responses: bool
) -> None:
    usual = spoken("user", "assistant", "bot", "assistant")
    other = spoken("Human", "Assistant", "bot", "model")
    adapter = start([other], args={"assistant_only_loss": only_responses})
    assert learned(adapter, [other]) == learned(adapter, [usual])
    assert capfd.readouterr().out.count("unknown role 'bot'") == 1


@pytest.mark.parametrize(
    ("sample", "args", "expected"),
    [
        ({"prompt": said("hi"), "completion": said("", "ho")[1:]}, {}, "ho<end>\n"),
        ({"prompt": "x a", "completion": "b"}, {}, " ab</s>"),
        ({"prompt": "x", "completion": "y"}, {"completion_only_loss": False}, "xy</s>"),
        ({"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}, {"assistant_only_loss": True}, "b<end>"),
        ({"input_ids": [1, 3, 4, 2, 2], "attention_mask": [1, 1, 1, 1, 0], "completion_mask": [0, 0, 1, 1, 1]}, {}, "<end></s>"),
        ({"tokens": [1, 3, 4]}, {"max_length": 2}, "<turn><end>"),
        ({"body": "x", "text": "y"}, {"dataset_text_field": "body"}, "x</s>"),
    ],
)  # fmt: skip
def test_each_form_of_a_sample_has_its_labels(
    start: Start, sample: Any, args: Any, expected: str
) -> None:
    assert learned(start([sample], args=args), [sample]) == [expected]


@pytest.mark.parametrize("is_known", [True, False])
def test_packed_documents_have_the_loss_of_separate_ones(
    start: Start, folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch, is_known: bool
) -> None:
    if not is_known:
        monkeypatch.setattr(causal, "SEPARATE_BY_POSITIONS", frozenset())
    ids = list(range(10, 17))
    sample = {"input_ids": ids, "labels": ids, "position_ids": [0, 1, 2, 0, 1, 2, 3]}
    adapter = start([sample])
    model = transformers.AutoModelForCausalLM.from_pretrained(folders["llama"], dtype=torch.float32)
    together, apart = (
        adapter.collate([sample]),
        adapter.collate([{"input_ids": ids[:3]}, {"input_ids": ids[3:]}]),
    )
    assert len(together["input_ids"]) == (1 if is_known else 2)
    torch.testing.assert_close(
        *(adapter.loss(adapter.forward(model, one), one) for one in (together, apart))
    )


CHAT = {"messages": said("a long question", "ho")}
ONLY_RESPONSES = {"assistant_only_loss": True}
CLASSIFY = {"model": "bert", "task": "classification"}


def labelled(*values: Any) -> list[Any]:
    return [{"text": "a", "label": one} for one in values]


@pytest.mark.parametrize(
    ("samples", "section", "words"),
    [
        ([CHAT], {"args": ONLY_RESPONSES | {"max_length": 9}}, "anything to learn within its first 9 tokens"),
        ([CHAT], {"model": "base"}, "no chat template.*chat_template_path"),
        ([CHAT], {"args": {"completion_only_loss": True}}, "no prompt and completion"),
        ([{"text": "a"}], {"args": ONLY_RESPONSES}, "is no chat"),
        ([{"messages": [*said("a", "b", "c"), {"role": "assistant", "content": "d", "weight": 0}]}], {}, "weight 0"),
        ([{"messages": 3}], {}, "Name another dataset_options.inputs"),
        ([{"body": "a"}], {}, r"it has: body.*dataset_options.inputs"),
        ([{"input_ids": [1, 2], "labels": [2, -100]}], {}, "do not shift"),
        ([{"input_ids": [1, 2]}], {"args": ONLY_RESPONSES}, "neither labels nor assistant_masks"),
        ([{"input_ids": [1, 999]}], {}, "tokens up to 999"),
        ([{"tokens": [1] * 300}], {}, "smaller --context"),
        (labelled(0, 1, -1), CLASSIFY, "label -1"),
        (labelled(0.0, 1.0), CLASSIFY, "problem_type"),
        (labelled("a", "a"), CLASSIFY, "the same class"),
        (labelled("a", "c"), CLASSIFY | {"labels": ["a", "b"]}, "label 'c'"),
        (labelled([0, 1, 0], [1, 1, 0]), CLASSIFY, "list its classes"),
        (labelled([0, 1], [1, 0]), CLASSIFY, "list its classes"),
        (labelled([0.0, 1.0], [1.0, 0.0]), CLASSIFY | {"labels": ["a", "b"]}, "list its classes"),
    ],
)  # fmt: skip
def test_data_that_does_not_fit_is_refused(
    start: Start, samples: Any, section: Any, words: str
) -> None:
    with pytest.raises(InvalidDataset, match=words):
        start(samples, **section).collate(samples)


def test_tokens_of_another_tokenizer_are_refused(start: Start) -> None:
    samples = Samples([{"tokens": [1, 2]}])
    summary = SimpleNamespace(format="tokens", settings={"vocabulary": 100})
    samples.members = (SimpleNamespace(name="wiki@1", index=SimpleNamespace(summary=summary)),)
    with pytest.raises(InvalidDataset, match="wiki@1 was tokenized with a vocabulary of 100"):
        start(samples)


@pytest.mark.parametrize(
    ("values", "classes", "section", "names", "targets"),
    [
        (["b", "a"], (), {}, ["a", "b"], [1, 0]),
        (["b", "a"], (), {"labels": ["b", "c", "a"]}, ["b", "c", "a"], [0, 2]),
        ([1, 2], (), {"labels": ["1", "2", "3"]}, ["1", "2", "3"], [0, 1]),
        ([10, 2], (), {}, [str(one) for one in range(11)], [10, 2]),
        ([1, 0], ("neg", "pos"), {}, ["neg", "pos"], [1, 0]),
        ([1, 0], ("neg", "pos"), {"labels": ["pos", "neg"]}, ["pos", "neg"], [0, 1]),
        ([1, 0], ("no", "yes"), {"model": "judge"}, ["yes", "maybe", "no"], [0, 2]),
        ([2, 0], (), {"model": "judge"}, ["yes", "maybe", "no"], [2, 0]),
        ([["b"], [], ["a", "b"]], (), {}, ["a", "b"], [[0, 1], [0, 0], [1, 1]]),
        ([[0, 1], [1]], (), {}, ["0", "1"], [[1, 1], [0, 1]]),
        ([3, 0.5], (), {}, ["LABEL_0"], [3, 0.5]),
    ],
)
def test_labels_are_numbered_by_their_names(
    start: Start, values: Any, classes: Any, section: Any, names: list[str], targets: Any
) -> None:
    samples = Samples(labelled(*values))
    samples.classes = {"label": classes}
    adapter = start(samples, **CLASSIFY | section)
    config = adapter.build_model(adapter.spec).config
    assert (list(config.id2label.values()), list(config.label2id)) == (names, names)
    assert adapter.collate(samples)["labels"].tolist() == targets


@pytest.mark.parametrize(
    ("section", "field"),
    [
        ({"model": "bert"}, "task"),
        ({"model": "flan"}, "task"),
        ({"model": "xlnet"}, "task"),
        ({"model": "bert", "task": "masked_lm", "args": {"pad_token": "<end>"}}, "args.pad_token"),
        ({"model": "/no/such/folder"}, "model"),
        ({"model": "team/tiny--v2"}, "model"),
        ({"config": {"attention_dropuot": 0.1}}, "config.attention_dropuot"),
        ({"args": {"max_length": 300}}, "args.max_length"),
        ({"args": {"eos_token": "<never>"}}, "args.eos_token"),
        ({"args": {"chat_template_path": "/no/such.jinja"}}, "args.chat_template_path"),
        (
            {"args": {"lr_scheduler_type": "cosine", "lr_scheduler_kwargs": {"x": 1}}},
            "args.lr_scheduler_kwargs",
        ),
        ({"lora": {"target_modules": ["q_proj", "vproj"]}}, "lora.target_modules"),
        ({"lora": {"target_modules": ["self_attn"]}}, "lora"),
    ],
)
def test_a_model_that_does_not_fit_is_refused(start: Start, section: Any, field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        start([{"text": "a"}], **section).new_state()
    assert refused.value.field == f"huggingface.{field}"


def test_a_classifier_that_reads_the_last_position_finds_no_padding_there(
    start: Start, folders: dict[str, Path]
) -> None:
    samples = [{"text": "cat", "label": 0}, {"text": "cat sat on a mat", "label": 1}]
    adapter = start(samples, "xlnet", task="classification")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(folders["xlnet"])
    alone, padded = (adapter.collate(some) for some in (samples[:1], samples))
    torch.testing.assert_close(model(**padded).logits[:1], model(**alone).logits)


def test_a_model_without_its_tokenizer_is_refused(start: Start, tmp_path: Path) -> None:
    for file in models.bert(tmp_path).glob("tokenizer*"):
        file.unlink()
    with pytest.raises(InvalidSpec, match="has no tokenizer"):
        start([{"text": "a"}], tmp_path, task="masked_lm")


def test_ranks_that_begin_with_other_weights_do_not_train(start: Start, tmp_path: Path) -> None:
    told: list[Any] = []
    ranks = [start([CHAT]), start([CHAT], models.llama(tmp_path, seed=1))]
    for adapter in ranks:
        adapter.set_up(
            SimpleNamespace(
                all_gather=lambda own: told.append(own) or told, group=SimpleNamespace(generation=2)
            )
        )
    with pytest.raises(InvalidSpec, match="other weights on some nodes"):
        ranks[1].train_step(SimpleNamespace(step=0), None, None)


def test_a_job_that_continues_another_keeps_its_own_classes(start: Start) -> None:
    before, after = (start(labelled(*names), **CLASSIFY) for names in ("ab", "cd"))
    for adapter in (before, after):
        adapter.build_model(adapter.spec)
    after.companions.load_state_dict(before.companions.state_dict())
    config = json.loads(unpacked(after.companions.state_dict()["files"])["config.json"])
    assert (list(config["label2id"]), after.companions.problem) == (["c", "d"], None)


def test_an_adapter_names_the_commit_of_its_base(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    repository, commit = tmp_path / "models--team--tiny", "ab" * 20
    models.llama(repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    assert source.fetch(HuggingFace(model="team/tiny")).commit == commit
    adapter = start([CHAT], "team/tiny", lora={})
    adapter.build_model(adapter.spec)
    config = json.loads(unpacked(adapter.companions.state_dict()["files"])["adapter_config.json"])
    assert (config["base_model_name_or_path"], config["revision"]) == ("team/tiny", commit)


def test_the_worker_hears_of_a_download_so_that_its_start_is_not_late(
    folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(data_waits.VARIABLE, "")
    worker, heard = data_waits.DataWaits(), []

    def download(*_: Any, **__: Any) -> Path:
        deadline_s = time.monotonic() + 10
        while not any(heard) and time.monotonic() < deadline_s:
            time.sleep(0.01)
            worker.waited_s()
            heard.append(worker.present()[1])
        return folders["llama"]

    monkeypatch.setattr(source, "snapshot_download", download)
    try:
        assert source.fetch(HuggingFace(model="team/tiny")).folder == folders["llama"]
    finally:
        worker._socket.close()
    assert "team/tiny is being downloaded" in heard[-1]


def test_a_translation_needs_the_language_of_its_targets(start: Start, tmp_path: Path) -> None:
    """Without it, such a tokenizer marks each target as being in the language of the source."""
    samples = [{"source": "a", "target": "a"}]
    for file in models.flan(tmp_path).glob("tokenizer*"):
        file.unlink()
    transformers.NllbTokenizer().save_pretrained(tmp_path)
    with pytest.raises(InvalidSpec, match="tgt_lang"):
        start(samples, tmp_path, task="seq2seq")
    transformers.NllbTokenizer(tgt_lang="fra_Latn").save_pretrained(tmp_path)
    assert "fra_Latn" in learned(start(samples, tmp_path, task="seq2seq"), samples)[0]
