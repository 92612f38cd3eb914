"""Each checker passes a sound chain, and objects to that chain with one fault in it."""

from __future__ import annotations

import zlib
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.changes import checkers, composer, oracle, site
from chaos.changes.checkers import CHECKERS, Chain
from chaos.changes.plans import Change, Damage, Ending, Link, Plan, Setting
from chaos.changes.records import Heard, History, Start
from chaos.files.records import Entry, Files

CHANGES = (Change.COPY, Change.OUT, Change.DATA)
PLAN = Plan(links=(Link(ending=Ending.SIGTERM, step=9, changes=CHANGES),))
OLD, NEW = Setting(steps=25), Setting(steps=25, made=CHANGES)
OUT, TABLE = "project-1/runs/ours-1", "project-1/results.csv"
DAMAGED, REFUSED, CONFIRMED = 1, 2, 3


def files(texts: dict[str, str]) -> Files:
    return {path: Entry(content=text, text=text) for path, text in texts.items()}


STOPPED = files({"project-0/runs/ours-0/log.csv": "0", "project-1/runs/ours-0/log.csv": "0", TABLE: "ours,0,1.5\nother1,0,7\n"})  # fmt: skip
FINISHED = STOPPED | files({f"{OUT}/final.pt": "weights", TABLE: "ours,0,1.5\nother1,0,7\nours,12,0.5\n"})  # fmt: skip
ORACLE = files({"project/runs/ours-1/final.pt": "weights", "project/results.csv": "ours,0,1.5\nours,12,0.5\n"})  # fmt: skip
LEASED = STOPPED | files({"project-1/state-ours/runs/2": "lease"})
_LATER = Start(run=1, setting=NEW, heard=Heard(), saved_step=10, before=STOPPED, after=LEASED)
STARTS = (
    Start(run=0, setting=OLD, heard=Heard(code=1, steps=[*range(10)], ending=Ending.SIGTERM), before={}, after={}),
    replace(_LATER, damage=Damage.ALL_CUT, heard=Heard(code=1, terminal="distroml: the state is damaged")),
    replace(_LATER, heard=Heard(code=2, terminal="distroml-run: --out has changed")),
    replace(_LATER, is_confirmed=True, after=FINISHED, heard=Heard(code=0, steps=[*range(10, 25)], terminal="distroml: data.csv has changed")),
)  # fmt: skip


def chain_with(index: int, **fields: Any) -> Chain:
    """Return the sound chain with other values in one start, or in what was heard of it."""
    heard = {name: fields.pop(name) for name in Heard.__struct_fields__ if name in fields}
    starts = [*STARTS]
    starts[index] = replace(starts[index], heard=replace(starts[index].heard, **heard), **fields)
    return Chain(PLAN, History(starts, ORACLE))


def finishing_with(texts: dict[str, str]) -> Chain:
    return chain_with(CONFIRMED, after=FINISHED | files(texts))


FAULTS = {
    "a change goes unasked": ("asks_first", chain_with(CONFIRMED, is_confirmed=False)),
    "a confirmation is refused": ("continues", chain_with(REFUSED, is_confirmed=True)),
    "a start ends without a step": ("continues", chain_with(REFUSED, code=0)),
    "a copy is asked about": ("continues", Chain(Plan(links=(replace(PLAN.links[0], changes=(Change.COPY,)),)), History([*STARTS], ORACLE))),
    "it starts over": ("work_kept", chain_with(CONFIRMED, steps=[*range(25)])),
    "it takes an older state": ("work_kept", chain_with(CONFIRMED, steps=[*range(5, 25)])),
    "a signal saves nothing": ("work_kept", chain_with(CONFIRMED, steps=[*range(5, 25)], saved_step=5)),
    "it loads a damaged state": ("work_kept", chain_with(CONFIRMED, damage=Damage.BITS_FLIPPED)),
    "it fails midway": ("ends_as_told", chain_with(CONFIRMED, code=1, steps=[10, 11])),
    "a refusal leaves a file": ("refusal_changes_nothing", chain_with(REFUSED, after=STOPPED | files({f"{OUT}/options.json": "{}"}))),
    "a refusal names nothing": ("changes_named", chain_with(DAMAGED, terminal="distroml: no")),
    "only a traceback names a change": ("changes_named", chain_with(CONFIRMED, terminal="open('data.csv')")),
    "the original is written": ("others_untouched", finishing_with({"project-0/runs/ours-0/log.csv": "0 1"})),
    "the earlier folder is written": ("others_untouched", finishing_with({"project-1/runs/ours-0/final.pt": "weights"})),
    "a neighbor's line is cut": ("others_untouched", finishing_with({TABLE: "ours,0,1.5\nours,12,0.5\n"})),
    "a key is shown": ("secrets_kept", chain_with(REFUSED, terminal=f"distroml: --out, --api-key {composer.SECRET}1")),
    "a token is stored": ("secrets_kept", chain_with(0, leaks=("rank-0-of-1",))),
    "an old token comes back": ("secrets_kept", chain_with(CONFIRMED, credentials={"expired"})),
    "a state is readable": ("secrets_kept", chain_with(0, readable=("rank-0-of-1",))),
    "the weights differ": ("same_as_oracle", finishing_with({f"{OUT}/final.pt": "others"})),
    "a checkpoint is left over": ("same_as_oracle", finishing_with({f"{OUT}/checkpoint-002.pt": "old"})),
    "there are two dated folders": ("same_as_oracle", finishing_with({f"{OUT}/2027010{day}-000000-000000": "" for day in (1, 2)})),
    "a result differs": ("same_as_oracle", finishing_with({TABLE: "ours,0,1.5\nother1,0,7\nours,12,0.6\n"})),
    "the oracle fails": ("counts", Chain(PLAN, History([*STARTS]))),
}  # fmt: skip


def test_a_sound_chain_passes() -> None:
    assert checkers.judge(chain_with(0)) == []


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_found_by_its_checker_alone(fault: str) -> None:
    checker, chain = FAULTS[fault]
    assert {found.checker for found in checkers.judge(chain)} == {checker}


def test_each_checker_meets_a_fault() -> None:
    assert {checker for checker, _ in FAULTS.values()} == CHECKERS.keys()


def test_the_oracle_leaves_out_the_steps_that_were_repeated() -> None:
    newest = NEW.after(Change.RATE_CONFIG)
    fallen_back = replace(STARTS[CONFIRMED], setting=newest, heard=Heard(steps=[4, 5]))

    assert oracle.stretches(STARTS) == [(OLD, 10), (NEW, 25)]
    assert oracle.stretches([*STARTS, fallen_back]) == [(OLD, 4), (newest, 25)]


def test_a_compressed_credential_is_found() -> None:
    assert site.has_secret(b"header" + zlib.compress(composer.SECRET.encode() * 9) + b"rest")
    assert not site.has_secret(b"x\x9c" + zlib.compress(b"harmless"))
