"""Which lines a drill proposes for the shapes that training scripts have.

Each script is written as it is after the patch. The drill gets it without the marks, and has to put them back.
"""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from distroml.local_cluster.drill.patch.sources import NoPatch
from tests.local_cluster.drill.patch.observing import UPDATES, proposal_for, run

SHAPES = {
    "flat": """
        for step in B<range(100)>:
            opt.step()
    """,
    "first epoch is not over": """
        for e in E<range(2, args.epochs)>:
            for i, (x, y) in B<enumerate(tqdm(long))>:  # a comment
                if i % 2:
                    opt.step()
    """,
    "short epochs without names": """
        for _ in E<range(9)>:
            for _, batch in B<enumerate(short)>:
                opt.step()
    """,
    "one epoch for a trial": """
        for epoch in E<range(args.runs)>:
            for x, y in B<long>:
                opt.step()
    """,
    "three levels": """
        for update in E<range(9)>:
            for epoch in E<range(2)>:
                for x, y in B<short>:
                    opt.step()
    """,
    "one batch in each epoch": """
        for epoch in B<range(99)>:
            for x, y in Loader(1):
                opt.step()
    """,
    "seeds and phases": """
        for seed in args.seeds:
            opt = Optimizer()
            for e in E<range(9)>:
                for phase in ("train", "val"):
                    for x, y in B<long>:
                        if phase == "train":
                            opt.step()
    """,
    "seeds around a flat loop": """
        for seed in range(3):
            for _ in range(args.runs):
                opt = Optimizer()
                for step in B<range(100)>:
                    opt.step()
    """,
    "a new optimizer for each epoch": """
        for epoch in E<range(9)>:
            opt = Optimizer()
            for x, y in B<long>:
                opt.step()
    """,
    "several optimizers": """
        both = [opt, Optimizer()]
        for epoch in E<range(9)>:
            for x, y in B<short>:
                for one, loss in zip(both, x.chunks()):
                    one.step()
    """,
    "optimizers by name": """
        both = {"critic": opt, "actor": Optimizer()}
        for step in B<range(99)>:
            for name in both:
                both[name].step()
    """,
    "micro-batches": """
        for epoch in E<range(9)>:
            for x, y in B<long>:
                for i, part in enumerate(x.chunks()):
                    if i == 1:
                        opt.step()
    """,
    "a critic with more steps": """
        critic = Optimizer()
        for epoch in E<range(9)>:
            for x, y in B<long>:
                for _ in range(2):
                    critic.step()
                opt.step()
    """,
    "a warm-up and a rest": """
        for _ in range(2):
            opt.step()
        for epoch in E<range(9)>:
            for x, y in B<short>:
                opt.step()
            opt.step()
    """,
    "a decorator that retries, and a closure": """
        def retried(function):
            def wrapper(*arguments):
                for attempt in range(3):
                    return function(*arguments)
            return wrapper
        @retried
        def update():
            (lambda: opt.step())()
        for epoch in E<range(9)>:
            def train():
                for x, y in B<long>:
                    update()
            train()
    """,
    "the same tensors again": """
        batch = Batch()
        for epoch in E<range(9)>:
            for x in B<itertools.repeat(batch)>:
                opt.step()
    """,
    "an overwritten target": """
        for _ in B<range(99)>:
            for _ in range(2):
                pass
            opt.step()
    """,
    "several lines": """
        for epoch in E<range(  # from: the start
            9,
        )>:
            for x, y in (
                B<long>  # all
            ): opt.step()
    """,
    "a generator that the steps read": """
        def read():
            yield from long
        checks = B<read()>
        loader = B<read()>  # the data
        x, y = next(loader)
        for step in B<range(99)>:
            if step == 50:
                next(checks)
            opt.step()
            x, y = next(loader)
    """,
    "an iterator that is passed on": """
        def get(source):
            return next(source)
        def train(data):
            for step in B<range(99)>:
                get(data)
                opt.step()
        def main():
            source: object = B<iter(long)>
            train(source)
        main()
    """,
    "an iterator in an attribute": """
        class Trainer:
            def __init__(self):
                self.data = B<itertools.cycle(short)>
            def fetch(self):
                return next(self.data)
            def train(self):
                for self.step in B<range(99)>:
                    self.fetch()
                    opt.step()
        Trainer().train()
    """,
    "an iterator that a property makes": """
        class Trainer:
            @property
            def data(self):
                if not hasattr(self, "made"):
                    self.made = B<iter(long)>
                return self.made
            def train(self):
                for step in B<range(99)>:
                    opt.step(next(self.data))
        Trainer().train()
    """,
    "an iterator that is made again": """
        loader = B<Loader(3)>
        data = iter(loader)
        for step in B<range(99)>:
            if next(data, None) is None:
                data = iter(loader)
            opt.step()
    """,
    "an iterator for one step": """
        def train(batch):
            parts = (part for part in batch.chunks())
            opt.step(next(parts))
        for x, y in B<long>:
            train(x)
    """,
    "an iterator for one evaluation": """
        for step in B<range(99)>:
            if step % 50 == 0:
                checks = iter(long)
                next(checks)
            opt.step()
    """,
    "an iterator that the loop iterates": """
        data = iter(long)
        next(data)
        for i, batch in B<enumerate(data)>:
            opt.step()
    """,
}


def marked(shape: str) -> str:
    text = textwrap.dedent(shape).lstrip("\n").replace("E<", "distroml.epochs(")
    return re.sub(r"(?<! )>", ")", text.replace("B<", "distroml.batches("))


def plain(shape: str) -> str:
    return re.sub(r"[EB]<|(?<! )>", "", shape)


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_the_loops_are_found(tmp_path: Path, shape: str) -> None:
    [change] = proposal_for(tmp_path, plain(shape)).changes.values()
    assert change.new.decode() == f"import distroml\n{marked(shape)}"


def test_the_loops_may_be_in_two_files(tmp_path: Path) -> None:
    shapes = {
        "lib/engine.py": "def one():\n    for x in B<long>:\n        opt.step()\n",
        "train.py": "for epoch in E<range(9)>:\n    one()\n",
    }
    changes = proposal_for(tmp_path, {name: plain(text) for name, text in shapes.items()}).changes
    assert {name: change.new.decode() for name, change in changes.items()} == {
        name: f"import distroml\n{marked(text)}" for name, text in shapes.items()
    }


@pytest.mark.parametrize(
    ("script", "lines"),
    [
        ("while True:\n  opt.step()", ["for _ in distroml.batches(iter(int, 1)):"]),
        (
            "n = 0\nwhile n < 50:  # a: b\n  n += 1\n  opt.step()",
            ["for _ in distroml.batches(iter(lambda: n < 50, False)):  # a: b"],
        ),
        (
            "left = [1] * 50\nwhile(left  # a: b\n):\n  opt.step(left.pop())",
            ["for _ in distroml.batches(iter(lambda: bool((left  # a: b", ")), False)):"],
        ),
        (
            "def train():\n  args.done = 0\n  for x in long:\n    args.done += 1\n    opt.step()\n"
            "args.done = 0\nwhile args.done < 50:\n  train()",
            [
                "  for x in distroml.batches(long):",
                "for _ in distroml.epochs(iter(lambda: args.done < 50, False)):",
            ],
        ),
        (
            "while 1:\n  for i, part in enumerate(Batch().chunks()):\n    if i: opt.step()",
            ["for _ in distroml.batches(iter(int, 1)):"],
        ),
        (
            "iter, _ = 0, str\nwhile True:\n  opt.step(_(iter))",
            ["for __ in distroml.batches(__import__('builtins').iter(int, 1)):"],
        ),
        (
            "for x in long, long:\n  for y, z in x: opt.step()",
            [
                "for x in distroml.epochs((long, long)):",
                "  for y, z in distroml.batches(x): opt.step()",
            ],
        ),
        (
            "import distroml\nfor e in distroml.epochs(9):\n  for x in long: opt.step()",
            ["  for x in distroml.batches(long): opt.step()"],
        ),
    ],
    ids=["endless", "comparison", "truth", "epochs", "parts", "shadowed", "tuple", "half"],
)
def test_a_changed_line_means_the_same(tmp_path: Path, script: str, lines: list[str]) -> None:
    [change] = proposal_for(tmp_path, script).changes.values()
    first, *rest = change.new.decode().split("\n")
    assert first == "import distroml" not in rest
    assert [line for line in rest if line not in script.split("\n")] == lines
    assert run(tmp_path, {"train.py": change.new}) == UPDATES


@pytest.mark.parametrize(
    ("script", "words"),
    [
        ("opt.step()\nopt.step()", "No 'for' or 'while'"),
        ("for seed in range(2):\n list(map(opt.step, long))", "No 'for' or 'while'"),
        ("data = iter(long)\nwhile x := next(data):\n opt.step()", "cannot move into a lambda"),
        ("import distroml\nfor x in distroml.batches(long):\n opt.step()", "marked already"),
    ],
    ids=["no loop", "hidden loop", "assignment", "marked"],
)
def test_no_patch_is_better_than_a_wrong_one(tmp_path: Path, script: str, words: str) -> None:
    with pytest.raises(NoPatch, match=words):
        proposal_for(tmp_path, script)


def test_every_loop_and_iterator_that_may_matter_is_marked(tmp_path: Path) -> None:
    script = """
        data = iter(long)
        for task in range(3):
            for epoch in range(9):
                for step in range(99):
                    opt.step(next(data))
    """
    assert [mark.node.lineno for mark in proposal_for(tmp_path, script).marks] == [4, 3, 2, 1]


LIBRARY = "def fit():\n  for epoch in range(9):\n    for x in long:\n      opt.step()\n"


def test_the_loop_of_a_framework_is_left_alone(tmp_path: Path) -> None:
    with pytest.raises(NoPatch, match="belongs to transformers"):
        proposal_for(
            tmp_path, {"../site-packages/transformers.py": LIBRARY, "train.py": "while True: fit()"}
        )


def test_the_loops_of_an_installed_package_are_found(tmp_path: Path) -> None:
    proposal = proposal_for(tmp_path, {"../site-packages/own.py": LIBRARY, "train.py": "fit()"})
    assert not proposal.changes
    assert [
        (mark.module, mark.function, mark.statement, mark.mark) for mark in proposal.stored
    ] == [
        ("own", "fit", "for x in long", "batches"),
        ("own", "fit", "for epoch in range(9)", "epochs"),
    ]
