"""An export has the files of its base that training does not use; without workers."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import transformers

from distroml.runtime.training.frameworks.huggingface.export import export
from distroml.runtime.training.frameworks.huggingface.weights import companions
from distroml.runtime.training.state import arithmetic_flags
from tests.runtime.datasets.tasks.chat_models import PLAIN
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start
from tests.runtime.training.frameworks.huggingface.test_export import SAMPLES, changed
from tests.runtime.training.frameworks.huggingface.weights.test_frozen_base import built

pytestmark = pytest.mark.frameworks

FILES = {
    "preprocessor_config.json": "{}",
    "video_preprocessor_config.json": "{}",
    "processor_config.json": '{"chat_template": "old"}',
    "spiece.model": "pieces",
    "tekken.json": "{}",
    "merges.txt": "a b",
    "additional_chat_templates/tool_use.jinja": "tools",
}


def base_with(files: dict[str, str], folder: Path) -> Path:
    models.llama(folder, auto_map={"AutoModelForCausalLM": "modeling_own.Own"})
    companions.write({name: text.encode() for name, text in files.items()}, folder)
    return folder


def test_exported_base_files_come_from_the_checkpoint(start: Start, tmp_path: Path) -> None:
    base = base_with(FILES | {"chat_template.jinja": PLAIN}, tmp_path / "base")
    _, request = changed(start(SAMPLES, base, lora={}), tmp_path)
    shutil.rmtree(base)
    for output, merge in ((tmp_path / "adapter", False), (tmp_path / "merged", True)):
        export(request._replace(output=output, merge=merge))
        assert {name: (output / name).read_text() for name in FILES} == FILES
    assert "auto_map" not in (tmp_path / "merged" / "config.json").read_text()


@pytest.mark.parametrize("key", ["chat_template_path", "chat_template"])
def test_base_files_do_not_override_the_jobs_template_and_tokens(
    start: Start, tmp_path: Path, key: str
) -> None:
    names = ("chat_template.json", "processor_config.json", "tekken.json")
    files = dict.fromkeys(names, '{"chat_template": "old"}')
    base = base_with(
        files | {"special_tokens_map.json": '{"eos_token": "</s>"}'}, tmp_path / "base"
    )
    (tmp_path / "new.jinja").write_text(PLAIN)
    template = "chatml" if key == "chat_template" else str(tmp_path / "new.jinja")
    adapter = start(SAMPLES, base, args={key: template, "eos_token": "<end>"})
    _, request = changed(adapter, tmp_path)
    export(request)
    assert not [path for path in request.output.glob("*.json") if '"old"' in path.read_text()]
    tokenizer = transformers.AutoTokenizer.from_pretrained(request.output)
    assert tokenizer.eos_token == "<end>"
    assert tokenizer.chat_template == adapter.companions.tokenizer.chat_template


def test_the_list_of_added_tokens_has_those_of_the_job(start: Start, tmp_path: Path) -> None:
    base = models.llama(tmp_path / "base", vocab_size=300)
    (base / "added_tokens.json").write_text("{}")
    _, request = changed(start(SAMPLES, base, args={"added_tokens": ["<new>"]}), tmp_path)
    export(request)
    vocabulary = transformers.AutoTokenizer.from_pretrained(request.output).get_vocab()
    assert (
        json.loads((request.output / "added_tokens.json").read_text())["<new>"]
        == vocabulary["<new>"]
    )


def test_state_without_base_files_is_continued_unchanged(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = base_with({"preprocessor_config.json": "{}"}, tmp_path)
    later = built(start, base)
    monkeypatch.setattr(arithmetic_flags, "keeps_base_files", lambda: False)
    state = built(start, base).state_dict()
    assert not later.state_dict()["files"].equal(state["files"])
    monkeypatch.setattr(companions, "say", pytest.fail)
    later.load_state_dict(state)
    assert later.problem is None
    assert later.state_dict()["files"].equal(state["files"])
