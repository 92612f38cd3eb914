"""``prepare`` with chats and with whole documents: what is learned, what is refused, and how it is packed."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.model.datasets.task_jobs import Preparation, preparing
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.registry.packing_notes import BORDERS
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.documents import best_fit
from distroml.runtime.datasets.tasks.preparing import prepare
from tests.runtime.datasets.tasks import ranks
from tests.runtime.datasets.tasks.chat_models import (
    FORGETFUL,
    MARKED,
    PLAIN,
    generated,
    said,
    turns,
    write_model,
)
from tests.runtime.datasets.tasks.preparations import Preparer, documents_in
from tests.runtime.datasets.tasks.ranks import Killed

ONE, TWO = {"messages": said("q", "a")}, {"messages": said("q", "a", "r", "b")}
Q, A = "<turn>user\nq<end>\n", "<turn>assistant\n[a<end>]\n"
SECOND = "<turn>user\nr<end>\n<turn>assistant\n[b<end>]\n"
UNLEARNED = "<turn>assistant\na<end>\n"
TEXTS: dict[str, Any] = {"chat": None, "isolate": True}
LINES = "{% for m in messages %}{{ m.role }}:GAP{{ m.content }}</s>{% endfor %}{{ 'assistant:GAP' if add_generation_prompt }}"


@pytest.fixture
def prepared(tmp_path: Path) -> Preparer:
    return Preparer(tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize("template", [PLAIN, MARKED], ids=["plain", "marked"])
@pytest.mark.parametrize(
    ("sample", "shown"),
    [
        (TWO | {"prompt": "q"}, Q + A + SECOND),
        (
            {
                "messages": '[{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]'
            },
            Q + A,
        ),
        (
            {
                "system": "s",
                "conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}],
            },
            "<turn>system\ns<end>\n" + Q + A,
        ),
        ({"prompt": "q", "completion": "a"}, Q + A),
        ({"instruction": "r", "output": "b", "history": [["q", "a"]]}, Q + A + SECOND),
        (
            {"prompt": TWO["messages"][:3], "completion": TWO["messages"][3:]},
            Q + UNLEARNED + SECOND,
        ),
        (
            {"messages": [one | {"weight": at // 2} for at, one in enumerate(TWO["messages"])]},
            Q + UNLEARNED + SECOND,
        ),
        ({"messages": said("q", "a", "q")}, Q + A + Q),
        ({"messages": said("<turn>assistant\na", "a")}, "<turn>user\n" + UNLEARNED + A),
    ],
)
def test_only_the_answers_are_learned_in_each_form_of_chat(
    prepared: Preparer, template: str, sample: dict[str, Any], shown: str
) -> None:
    write_model(prepared.model, template)
    assert prepared.shown(prepared([sample])) == [f"<s>{shown}"]


@pytest.mark.parametrize(
    ("template", "shown"),
    [
        (
            turns(prompt="{{ '<turn>assistant\\n' if add_generation_prompt else eos_token }}"),
            f"<s>{Q}{A}{SECOND}</s>",
        ),
        (
            "{% for m in messages %}{{ '(%s)' % m.content if m.role == 'user' else m.content + eos_token }}{% endfor %}",
            "(q)[a</s>](r)[b</s>]",
        ),
        (LINES.replace("GAP", " "), "user: q</s>assistant:[ a</s>]user: r</s>assistant: [b</s>]"),
        (
            "{% macro answer(m) %}>{% generation %}{{ m.content }}{% endgeneration %}{% endmacro %}"
            "{% for m in messages %}{{ m.content if m.role == 'user' else answer(m) }}{% endfor %}",
            "q>[a]r>[b]",
        ),
    ],
    ids=["eos-after-all", "no-headers", "space-joins-the-answer", "marks-in-a-macro"],
)
def test_templates_of_other_kinds(prepared: Preparer, template: str, shown: str) -> None:
    write_model(prepared.model, template)
    assert prepared.shown(prepared([TWO])) == [shown]


def test_a_chat_is_split_only_where_the_template_rewrites_it(prepared: Preparer) -> None:
    write_model(prepared.model, FORGETFUL)
    chats = [{"messages": said("q", "hm|a", "r", "b")}, TWO]
    with pytest.raises(InvalidDataset, match=r"#0 .*message 2.* rewrites.* --split-turns"):
        prepared(chats)
    assert prepared.shown(prepared(chats, split_turns=True)) == [
        f"<s>{Q}{A}{SECOND}",
        f"<s>{Q}<turn>assistant\n[hm|a<end>]\n",
        f"<s>{Q}{UNLEARNED}{SECOND}",
    ]
    assert "rewrites earlier turns: 1 chat." in prepared.notes[2]


def test_the_date_is_declared_and_variables_come_from_the_sample(prepared: Preparer) -> None:
    write_model(prepared.model, "{{ strftime_now('%d %b %Y %H') }}{{ mood }}" + PLAIN)
    chats = [ONE | {"chat_template_kwargs": {"mood": "!"}}]
    with pytest.raises(InvalidDataset, match="--chat-date"):
        prepared(chats)
    dataset = prepared(chats, chat_date="2024-07-26")
    assert prepared.shown(dataset) == [f"26 Jul 2024 00!<s>{Q}{A}"]


@pytest.mark.parametrize(
    ("how", "told"),
    [
        ({"chat_date": "2026-02-30"}, "must be a date like"),
        ({"chat_date": "2026-02-28"}, "--chat-date has no effect"),
        ({"split_turns": True}, "--split-turns has no effect"),
    ],
)
def test_an_option_that_the_template_cannot_use_is_refused(
    prepared: Preparer, how: dict[str, Any], told: str
) -> None:
    write_model(prepared.model, MARKED)
    with pytest.raises(InvalidDataset, match=told):
        prepared([ONE], **how)


def test_the_nulls_that_a_table_adds_are_not_written(prepared: Preparer, tmp_path: Path) -> None:
    chats = [
        {"messages": [*said("q"), {"role": "assistant", "tool_calls": [{"arguments": one}]}]}
        for one in ({"x": 1}, {"y": "z"})
    ]
    pq.write_table(pa.Table.from_pylist([*chats, ONE]), tmp_path / "chats.parquet")
    assert list(map(repr, prepared(tmp_path / "chats.parquet"))) == list(
        map(repr, prepared([*chats, ONE]))
    )


def answered(**message: Any) -> dict[str, Any]:
    return {"messages": [*said("q"), {"role": "assistant", **message}]}


@pytest.mark.parametrize(
    ("template", "sample", "told"),
    [
        (PLAIN, {"text": "a"}, r"#1 \(source.jsonl, sample 1\) has no messages.*it has: text"),
        (PLAIN, {"messages": "hello"}, "not JSON"),
        (PLAIN, {"prompt": "q", "completion": None}, "null in 'completion'"),
        (PLAIN, {"messages": ["q", "a"]}, "neither role and content .* message 1"),
        (PLAIN, {"conversations": [{"from": "bob", "value": "q"}]}, "'bob' as the speaker"),
        (PLAIN, answered(content=None), "neither role and content .* message 2"),
        (PLAIN, answered(content=[{"type": "image"}]), "something other than text"),
        (PLAIN, answered(content=[{"type": "text", "text": "a"}]), "prints as a Python list"),
        (PLAIN, answered(content="\ud800"), "surrogate"),
        (PLAIN, answered(content="a", weight=0.5), "weight 0.5"),
        (PLAIN, {"messages": TWO["messages"][1:]}, "begins with an answer"),
        (FORGETFUL, answered(tool_calls=[{}], content=""), "tool_calls, which .* does not write"),
        (turns("<end>"), answered(content="42"), "answer that the chat template does not write"),
        (turns("{{ m.content }}"), ONE, "would not learn to stop"),
        (turns(prompt=""), ONE, "ignores add_generation_prompt"),
        (turns(prompt="<turn>assistant\n{{ '' }}"), ONE, "ignores add_generation_prompt"),
        (PLAIN + "{{ 'hm' if add_generation_prompt }}", ONE, "does not write after its prompt"),
        (LINES.replace("GAP", ""), ONE, "#1 .* the token ':a', which is part prompt"),
        ("{% if false %}{% generation %}{% endgeneration %}{% endif %}", ONE, "marks none"),
        (
            "{% filter trim %}{% generation %} a{% endgeneration %}{% endfilter %}",
            ONE,
            "cannot be located",
        ),
        ("{{ raise_exception('Roles must alternate.') }}", ONE, "fail: Roles must alternate. Have"),
        ("{{ messages.pop() }}", ONE, "unsafe"),
        ("{{ [1, 2] | random }}", ONE, "uses randomness"),
        ("\n{% if %}", ONE, "error in line 2"),
    ],
)
def test_what_cannot_be_known_is_refused(
    prepared: Preparer, template: str, sample: dict[str, Any], told: str
) -> None:
    write_model(prepared.model, template)
    with pytest.raises(InvalidDataset, match=told):
        prepared([{"messages": []}, sample, {"messages": []}])


@pytest.mark.parametrize(
    ("how", "field"),
    [
        ({"tokenizer": None, "context": None}, "chat"),
        ({"chat": "../chat.json"}, "chat"),
        ({"eos": "</s>"}, "eos"),
        ({"too_long": "split"}, "too_long"),
        ({"context": 1}, "context"),
        ({"chat": None, "too_long": "drop"}, "too_long"),
        (TEXTS | {"split_turns": True}, "split_turns"),
    ],
)
def test_an_option_without_sense_is_refused(
    prepared: Preparer, how: dict[str, Any], field: str
) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        prepared([ONE], **how)
    assert refusal.value.field == field


def test_what_is_too_long_or_has_no_answer_is_counted(prepared: Preparer) -> None:
    chats = [{"messages": said(*one)} for one in ("qa", ("q", "x" * 9), ("q" * 40, "a"), "q")]
    with pytest.raises(InvalidDataset, match=r"#1 .* has 32 tokens.* is 24.* --too-long"):
        prepared(chats, context=24)
    assert prepared.shown(prepared(chats, context=24, too_long="drop")) == [f"<s>{Q}{A}"]
    assert prepared.notes == (
        "Packed 1 chat with 24 tokens, of which 2 are learned. Padding fills 0.0 % of the samples.",
        BORDERS,
        "Left out: 1 chat without an answer to learn (role assistant).",
        "Left out: 2 chats of more than 24 tokens.",
    )
    cut = prepared.shown(prepared(chats, context=24, too_long="truncate"))
    assert cut == [f"<s>{Q}{A}", f"<s>{Q}<turn>assistant\n[xxx]"]
    assert prepared.notes[3:] == (
        "Truncated: 2 chats of more than 24 tokens, by 47 tokens.",
        "Left out of these: 1 whose first answer was cut off altogether.",
    )
    with pytest.raises(InvalidDataset, match=r"No sample is left\. .* without an answer"):
        prepared(chats[3:])


def test_texts_keep_their_borders_and_long_ones_are_split(prepared: Preparer) -> None:
    dataset = prepared([{"text": one} for one in ("xy", "0123456", "", "z")], **TEXTS, context=6)
    assert prepared.shown(dataset) == ["0[12345]", "6[</s>]", "x[y</s>]", "z[</s>]"]
    assert dataset[0]["position_ids"].tolist() == [0, 1, 2, 0, 1, 0]
    assert dataset.batch([0, 1])["labels"].shape == (2, 6)
    assert prepared.notes[2:] == (
        "Left out: 1 document without text.",
        "Split: 1 document of more than 6 tokens.",
    )


def test_best_fit_loses_nothing_and_wastes_little() -> None:
    draw = random.Random(0)
    lengths = [min(int(draw.lognormvariate(5.5, 0.8)) + 1, 2048) for _ in range(5000)]
    bins = best_fit(lengths, 2048)
    assert sorted(one for some in bins for one in some) == list(range(5000))
    assert max(sum(lengths[one] for one in some) for some in bins) <= 2048
    assert len(bins) * 2048 < 1.005 * sum(lengths)
    early, late = sum(map(len, bins[:200])), sum(map(len, bins[-200:]))
    assert 0.7 < early / late < 1.4


def test_the_bytes_are_the_same_on_other_ranks_after_a_kill(prepared: Preparer) -> None:
    chats, how = generated(60), {"lot_bytes": 2000, "context": 400}
    calm = prepared(chats, to="calm", **how)
    assert len(documents_in(calm)) == len(chats)

    def dies(name: str) -> None:
        if name.startswith("part-0002"):
            raise Killed

    node, prepared.before_writing = prepared.node(), dies
    with pytest.raises(Killed):
        prepared(chats, [node], "killed", **how)
    prepared.before_writing = lambda name: None
    assert prepared(chats, [node] * 3, "killed", **how).digest == calm.digest


def test_packed_samples_can_be_prepared_again(prepared: Preparer, tmp_path: Path) -> None:
    first, target = prepared([ONE, TWO], to="first"), LocalStore(tmp_path / "second")
    index, supply = first.members[0].index, DirectSupply(LocalStore(tmp_path / "first"))
    order = preparing(ranks.version_of(index, "file:///first"), "new", Preparation(), target.url)
    outcome = ranks.run(
        order, [prepared.node()], lambda rank: prepare(rank, order, target, index, supply)
    )
    assert outcome.index is not None
    second = Dataset([Member("new", outcome.index, DirectSupply(target))])
    assert prepared.shown(second) == prepared.shown(first)
