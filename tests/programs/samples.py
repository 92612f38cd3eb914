"""Generates the programs' data: sums in words, in the columns that each trainer expects."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROWS = {"train": 24, "test": 4}
"""An epoch has six steps, on two ranks with two rows each."""
DISTINCT_ROWS = 84
"""An epoch has seven steps of twelve rows, which two, three and four ranks can share."""
VOCABULARY = 64
Row = dict[str, object]


def text(question: str, answer: int) -> Row:
    return {"text": f"{question} {answer}"}


def chat(question: str, answer: int) -> Row:
    turns = {"system": "Add.", "user": question, "assistant": str(answer)}
    return {"messages": [{"role": role, "content": said} for role, said in turns.items()]}


def prompt(question: str, answer: int) -> Row:
    return {"prompt": question}


def instruction(question: str, answer: int) -> Row:
    return {"prompt": question, "response": str(answer)}


def preference(question: str, answer: int) -> Row:
    return {"prompt": question, "chosen": f" {answer}", "rejected": f" about {answer + 9}"}


def judgement(question: str, answer: int) -> Row:
    return {"prompt": question, "completion": f" {answer - answer % 2}", "label": answer % 2 == 0}


def pair(question: str, answer: int) -> Row:
    return {"first": question, "second": f"It is {answer}", "score": answer / 100}


def write_rows(row: Callable[[str, int], Row], folder: Path) -> None:
    chance = random.Random(0)
    for split, count in ROWS.items():
        terms = [(chance.randrange(50), chance.randrange(50)) for _ in range(count)]
        rows = (row(f"What is {a} plus {b}?", a + b) for a, b in terms)
        (folder / f"{split}.jsonl").write_text("".join(json.dumps(one) + "\n" for one in rows))


def write_described_rows(row: Callable[[str, int], Row], folder: Path) -> None:
    """Write rows, and the file that tells LLaMA-Factory their columns."""
    write_rows(row, folder)
    columns = {name: name for name in row("", 0)}
    layout = {"columns": columns, "ranking": "chosen" in columns}
    datasets = {split: {"file_name": f"{split}.jsonl", **layout} for split in ROWS}
    (folder / "dataset_info.json").write_text(json.dumps(datasets))


def write_corpus(folder: Path) -> None:
    """Write the file that Lightning's demos would download if it were not there."""
    words = random.Random(0).choices(range(VOCABULARY - 1), k=4400)
    (folder / "wikitext-2.txt").write_text(" ".join(f"w{one}" for one in words))


def write_texts(folder: Path) -> None:
    """Write a dataset and a tokenizer for torchtitan, whose own are not in its package."""
    for name in ("texts", "tokenizer"):
        (folder / name).mkdir()
    write_rows(text, folder / "texts")
    _tokenizer().save(str(folder / "tokenizer/tokenizer.json"))


def write_tiny_task(row: Callable[[str, int], Row], folder: Path) -> None:
    """Write ``DISTINCT_ROWS`` rows of unequal lengths, and a tiny Llama without dropout whose shards are uneven."""
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, set_seed

    (folder / "texts").mkdir()
    rows = (row(f"What is {a}{' plus 1' * (a % 4)} ?", a + a % 4) for a in range(DISTINCT_ROWS))
    (folder / "texts/train.jsonl").write_text("".join(json.dumps(one) + "\n" for one in rows))
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=_tokenizer(), eos_token="[EOS]", pad_token="[PAD]"
    )
    tokenizer.save_pretrained(folder / "model")
    sizes = {"hidden_size": 16, "intermediate_size": 22, "num_attention_heads": 2}
    set_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), num_hidden_layers=1, **sizes))
    model.save_pretrained(folder / "model")


def _tokenizer() -> Any:
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = ["[UNK]", "What", "is", "plus", "?", *map(str, range(100))]
    tokenizer = Tokenizer(models.WordLevel({one: at for at, one in enumerate(words)}, "[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    return tokenizer
