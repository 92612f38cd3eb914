"""The catalog of obstacles agrees with the code that names its entries, and with older reports."""

import ast
import json
import pickle
from collections import Counter
from functools import cache
from pathlib import Path
from string import Formatter

import msgspec
import pytest

import distroml
from distroml.common.decoders import decode_msgpack
from distroml.model.layout.obstacles import (
    GROUPS,
    GivenUp,
    NoReplay,
    NotWarm,
    Obstacle,
    Obstructed,
    Unsupported,
    entries_of,
    named,
)
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.progress.pipe import MAX_LINE_BYTES, ProgressPipe, received

ENTRIES = [entry for group in GROUPS for entry in entries_of(group)]
BY_CODE = {entry.code: entry for entry in ENTRIES}
BY_NAME = {group.__name__: group for group in GROUPS}
SCRIPT = Path(distroml.__file__).parent / "runtime" / "script"


def details_of(entry):
    return {name for _, name, _, _ in Formatter().parse(entry.reason + entry.advice) if name}


def entry_named_by(node):
    if isinstance(node, ast.Attribute) and (group := BY_NAME.get(getattr(node.value, "id", ""))):
        return getattr(group, node.attr)
    return BY_CODE.get(node.value) if isinstance(node, ast.Constant) else None


@cache
def nodes():
    """The syntax of all modules that may name an entry."""
    paths = [*SCRIPT.rglob("*.py"), *SCRIPT.parents[1].glob("model/layout/*.py")]
    sources = ((path.name, path.read_text()) for path in paths)
    relevant = ((name, text) for name, text in sources if "obstacle" in text.lower())
    return [(name, node) for name, text in relevant for node in ast.walk(ast.parse(text))]


def test_codes_are_unique():
    assert [code for code, count in Counter(one.code for one in ENTRIES).items() if count > 1] == []


def test_each_entry_is_used():
    used = {entry_named_by(node) for _, node in nodes()}
    assert [entry.code for entry in ENTRIES if entry not in used] == []


def test_each_call_gives_the_details_of_its_entry():
    calls = [(name, node) for name, node in nodes() if isinstance(node, ast.Call)]
    checked = 0
    for name, call in calls:
        is_injected = getattr(call.func, "id", "") == "obstacle"
        if entry := BY_CODE[call.args[0].value] if is_injected else entry_named_by(call.func):
            checked += 1
            assert {word.arg for word in call.keywords} == details_of(entry), (name, call.lineno)
    assert checked > len(ENTRIES) / 2


def test_each_entry_renders():
    for entry in ENTRIES:
        details = {name: f"<{name}>" for name in details_of(entry)}
        obstacle = entry(**details)
        assert obstacle == named(entry.code, details)
        assert obstacle.is_a(entry)
        assert all(detail in str(obstacle) for detail in details.values())
        assert "; " not in entry.reason, "advice has a field of its own"


def test_an_obstacle_within_another_keeps_its_advice():
    cause = Unsupported.STRATEGY(strategy="X")
    obstacle = GivenUp.NEWCOMER_FALLS_BACK(cause=cause)
    assert obstacle.reason == "a new process cannot join the others: its strategy is X"
    assert (obstacle.advice, obstacle.is_a(Unsupported.STRATEGY)) == (cause.advice, False)


def test_an_error_keeps_its_obstacle_in_another_process():
    error = Obstructed(NoReplay.RANKS_DIFFER(step=3))
    assert pickle.loads(pickle.dumps(error)).obstacle == error.obstacle
    assert type(error)("as torch raises it again").obstacle == Obstacle("as torch raises it again")


def test_release_0_5_0_and_this_one_read_each_others_reports():
    class Risk(msgspec.Struct):
        reason: str
        advice: str = ""

    new = Unsupported.STRATEGY(strategy="X")
    assert decode_msgpack(msgspec.msgpack.encode(new), type=Risk) == Risk(new.reason, new.advice)
    assert decode_msgpack(msgspec.msgpack.encode(Risk("a", "b")), type=Obstacle) == Obstacle(
        "a", "b"
    )


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        (log.for_pipe(NotWarm.HUB()), NotWarm.HUB()),
        (line.obstacle("kept-lock", path="a; b"), NotWarm.KEPT_LOCK(path="a; b")),
        (line.obstacle("kept-lock"), NotWarm.KEPT_LOCK(path="?")),
        (line.obstacle("new-code"), Obstacle("new-code", code="new-code")),
    ],
)
def test_an_obstacle_reaches_the_worker(tmp_path, told, expected):
    pipe = ProgressPipe(tmp_path / line.PIPE)
    line.Line(str(tmp_path)).tell("Refuses", told)
    assert [received(message.obstacle) for message in pipe.read()] == [expected]
    pipe.close()


def test_the_longest_obstacle_fits_into_a_line_of_the_pipe():
    longest = Obstacle("\1" * 5000, "\1" * 5000, max(BY_CODE, key=len))
    assert len(json.dumps(["FallsBack", log.for_pipe(longest), log.LAST_STEP])) < MAX_LINE_BYTES
