"""``bench compare``: its turns on stand-ins, its sides on tiny packages, bad input, and one real run."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench import __main__ as program
from bench.compare import command
from bench.compare.report import Row
from bench.compare.saves_process import EARLIER
from bench.compare.sides import Side, Unusable, commits, prepare
from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.data.samples import Corpus
from bench.processes import Broken
from tests.compat.versions import FIRST, ROOT, need_package

# --- turns

HANGS, CRASHES = -1.0, -2.0


class StandIn:
    """A stage whose side ``A`` always measures 1, and ``B`` these values again and again."""

    def __init__(self, part: str, values: Iterable[float], needs: tuple[str, ...] = ()) -> None:
        self.figure = Figure(part, part, "s", "lower")
        self.stage = Stage(figures=(self.figure,), start=self._start, usual_s=1, needs=needs)
        self.order = ""
        self.running: set[str] = set()
        self.hangs = asyncio.Event()
        self._values = itertools.cycle(values)

    @asynccontextmanager
    async def _start(self, setup: Setup) -> AsyncIterator[Turn]:
        async def turn(number: int) -> Values:
            self.order += setup.side.name
            value = 1.0 if setup.side.name == "A" else next(self._values)
            if value == CRASHES:
                raise Broken("its node ended")
            if value == HANGS:
                self.hangs.set()
                await asyncio.Event().wait()
            return {self.figure: value}

        self.running.add(setup.side.name)
        try:
            yield turn
        finally:
            await asyncio.sleep(0)
            self.running.remove(setup.side.name)


async def measured(
    place: Path, *stand_ins: StandIn, limit_s: float = 60.0
) -> tuple[list[Row], dict[str, str], dict[str, str]]:
    found = await command.measure(
        [one.stage for one in stand_ins],
        (Side("A", place / "a"), Side("B", place / "b")),
        frozenset({"read", "save"}),
        replace(command.QUICK, rounds=4, more_rounds=6),
        place,
        time.monotonic() + limit_s,
        print,
    )
    assert not any(one.running for one in stand_ins)
    return found


async def test_sides_go_first_in_turn_and_only_wanted_parts_run(tmp_path: Path) -> None:
    wanted, other = StandIn("read", [2.0, 2.1]), StandIn("data", [1.0])
    (row,), *problems = await measured(tmp_path, wanted, other)
    assert (wanted.order, other.order, problems) == ("ABBAABBA", "", [{}, {}])
    assert (row.base, row.checkout) == ([1.0] * 4, [2.0, 2.1, 2.0, 2.1])


async def test_only_a_loss_that_is_not_clear_gets_more_rounds(tmp_path: Path) -> None:
    rows, _, _ = await measured(tmp_path, StandIn("read", [1.1, 1.5]), StandIn("save", [0.7, 1.4]))
    assert [(len(row.base), row.verdict and row.verdict.outcome) for row in rows] == [
        (10, "worse"),
        (4, "no clear difference"),
    ]


async def test_a_side_that_crashes_is_named_and_the_next_stage_runs(tmp_path: Path) -> None:
    stages = StandIn("read", [1.0, 1.0, 1.0, CRASHES]), StandIn("save", [1.0])
    rows, _, failures = await measured(tmp_path, *stages)
    assert [row.verdict is not None for row in rows] == [False, True]
    assert failures["read"].startswith("B, in round 4: Broken: its node ended\nRepair")


@pytest.mark.parametrize("whole", [2, 3])
async def test_at_the_time_limit_whole_rounds_are_judged_if_they_are_enough(
    tmp_path: Path, whole: int
) -> None:
    stand_in = StandIn("read", [5.0] * whole + [HANGS])
    (row,), _, failures = await measured(tmp_path, stand_in, limit_s=0.2)
    assert (len(row.base), len(row.checkout)) == (whole, whole)
    assert (row.verdict is not None) == (whole == 3)
    assert ("only 2 of the 3 rounds" in failures.get("read", "")) == (whole == 2)


async def test_an_interruption_ends_both_sides_and_starts_nothing_more(tmp_path: Path) -> None:
    first, second = StandIn("read", [HANGS]), StandIn("save", [1.0])
    task = asyncio.create_task(measured(tmp_path, first, second))
    await asyncio.wait_for(first.hangs.wait(), 30)
    assert first.running == {"A", "B"}
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (first.running, second.order) == (set(), "")


async def test_what_the_commit_lacks_has_its_row_and_its_reason(tmp_path: Path) -> None:
    stand_in = StandIn("read", [1.0], needs=("distroml.new",))
    (row,), not_measurable, failures = await measured(tmp_path, stand_in)
    assert (row.figure, row.verdict, stand_in.order) == (stand_in.figure, None, "")
    assert (not_measurable, failures) == ({"read": "A has no distroml.new"}, {})


def test_the_stages_cover_all_parts_and_name_modules_that_exist() -> None:
    """A module that moved would otherwise make its part look not measurable for good."""
    assert {one.part for stage in command.STAGES for one in stage.figures} == set(command.PARTS)
    today = Side("today", ROOT)
    assert all(today.has(name) for stage in command.STAGES for name in stage.needs)
    assert all(today.has(f"distroml.{name}") for name in EARLIER)


# --- sides


def tiny_side(place: Path, node: str) -> Side:
    (package := place / "source" / "distroml").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "node.py").write_text(node)
    return prepare("tiny", package.parent, place / "side")


FORKS = """
import importlib, os, sys
try:
    print(importlib.import_module("distroml.errors"), flush=True)
except ModuleNotFoundError as error:
    print(error, flush=True)
if os.fork() == 0:
    print(os.getpid(), flush=True)
sys.stdin.read()
"""


def test_a_process_has_the_compiled_code_of_its_side_and_nothing_of_the_checkout(
    tmp_path: Path,
) -> None:
    side = tiny_side(tmp_path, FORKS)
    assert list(side.path.glob("distroml/__pycache__/node.*.pyc"))
    assert find_spec("distroml.errors")
    with subprocess.Popen(
        [sys.executable, "-m", "distroml.node"],
        cwd=ROOT,
        env=os.environ | side.environ,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "No module named 'distroml.errors' in this version\n"
        side.verify(process.pid, int(process.stdout.readline()))
        with pytest.raises(Broken, match=f"process {os.getpid()} .* not run the code of tiny"):
            side.verify(os.getpid())
    with pytest.raises(Broken, match="has ended"):
        side.verify(None)


def test_a_package_that_does_not_compile_is_named_with_the_place(tmp_path: Path) -> None:
    with pytest.raises(Broken, match=r"(?s)tiny does not compile.*node\.py.*line 1"):
        tiny_side(tmp_path, "def")


@pytest.mark.integration
async def test_a_node_that_crashes_is_named_with_what_it_wrote(tmp_path: Path) -> None:
    side = tiny_side(tmp_path, "raise SystemExit('why it crashed')")
    with pytest.raises(RuntimeError, match=r"(?s)node a .*why it crashed"):
        async with cluster_of(side, tmp_path / "cluster", nodes=1, slots=0):
            pass


# --- bad input


def git(place: Path, *arguments: str) -> str:
    settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    done = subprocess.run(
        ["git", *settings, *arguments], cwd=place, check=True, capture_output=True, text=True
    )
    return done.stdout.strip()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """With three commits. The second stands for the first that can be compared."""
    (root := tmp_path / "clone").mkdir()
    git(root, "init")
    for message in "abc":
        git(root, "commit", "--allow-empty", "-m", message)
    git(root, "tag", FIRST, "HEAD~")
    return root


@pytest.mark.integration
def test_only_changes_of_the_package_make_the_checkout_dirty(clone: Path) -> None:
    (clone / "notes").touch()
    found = commits("HEAD~", clone)
    assert git(clone, "log", "-2", "--format=%h").split() == [found.head, found.base]
    assert not found.dirty
    (clone / "distroml").mkdir()
    (clone / "distroml" / "new.py").touch()
    assert commits("HEAD", clone).dirty


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "why"),
    [
        *((name, "no commit .* or fetch it") for name in ("nothing", "--all", "HEAD~..HEAD", "HEAD^{tree}")),
        ("HEAD~2", f"too old.* Name {FIRST} or"),
    ],
)  # fmt: skip
def test_a_commit_that_cannot_be_compared_is_refused(clone: Path, name: str, why: str) -> None:
    with pytest.raises(Unusable, match=why):
        commits(name, clone)


@pytest.mark.integration
def test_without_the_history_it_is_said_how_to_get_it(
    clone: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    git(tmp_path, "clone", "--depth=1", clone.as_uri(), "shallow")
    with pytest.raises(Unusable, match=r"shallow.*git fetch --unshallow"):
        commits("HEAD~", tmp_path / "shallow")
    (clone / "unpacked").mkdir()
    for place in (tmp_path, clone / "unpacked"):
        with pytest.raises(Unusable, match=r"is no git checkout.* in a clone"):
            commits("HEAD", place)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Unusable, match="git is not installed"):
        commits("HEAD", clone)


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["compare"], "Name the commit"),
        (["compare", "--quick", "no-such-commit"], "git"),
        (["compare", "HEAD", "--only", "speed"], "not speed"),
        (["compare", "HEAD", "--rounds", "2"], "--rounds 3 or more"),
        (["compare", "HEAD", "--json", "."], "is a directory"),
        (["recovery", "kill"], "takes no 'kill'"),
    ],
)
def test_wrong_usage_is_told_before_anything_starts(
    argv: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert program.main(argv) == 2
    assert said in capsys.readouterr().err


# --- for real


@pytest.mark.slow
def test_the_first_version_is_compared_for_real(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    need_package(FIRST)
    monkeypatch.setattr(command, "FULL", replace(command.FULL, read_s=0.02, read_jobs=2))
    file = tmp_path / "compare.json"
    options = ["--only", "read,data", "--rounds", "3", "--json", str(file)]
    code = program.main(["compare", FIRST, *options])
    written = json.loads(file.read_bytes())
    assert (list(written["not_measurable"]), written["failures"]) == (["data"], {})
    reads = [row for row in written["rows"] if row["figure"]["part"] == "read"]
    assert [(len(row["base"]), len(row["checkout"])) for row in reads] == [(3, 3)] * 2
    assert code == (3 if any(row["verdict"]["outcome"] == "worse" for row in reads) else 0)
    assert f"than {FIRST}" in capsys.readouterr().out.splitlines()[-1]


TINY = replace(
    command.QUICK,
    kills=1,
    steps_s=0.2,
    submit_s=0.1,
    state_bytes=8 * 2**20,
    corpus=Corpus(files=2, samples_per_file=512),
)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "part",
    [
        "recovery",
        "submit",
        "save",
        "data",
        pytest.param("finetune", marks=pytest.mark.frameworks),
        pytest.param("link", marks=pytest.mark.namespaces),
    ],
)
async def test_each_other_stage_measures_all_its_figures(part: str, tmp_path: Path) -> None:
    (stage,) = (one for one in command.STAGES if one.figures[0].part == part)
    if missing := stage.missing_here():
        pytest.skip(missing)
    (place := tmp_path / "stage").mkdir()
    side = prepare("checkout", ROOT, tmp_path / "side")
    setup = Setup(side=side, scale=TINY, parts=frozenset(command.PARTS), directory=place)
    async with stage.start(setup) as turn:
        values = await turn(0)
    assert values.keys() == set(stage.figures)
    assert all(value > 0 for figure, value in values.items() if figure.judged)
