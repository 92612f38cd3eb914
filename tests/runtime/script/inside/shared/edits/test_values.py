"""Which values an edited script keeps, and which it gets from its snapshot.

A script here calls ``begin`` where its loop begins, and ``boundary`` where the snapshot is taken or loaded.
"""

import pickle
import sys
from textwrap import dedent
from types import ModuleType

import pytest

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.shared.edits import edit, settings
from distroml.runtime.script.inside.shared.edits.edit import Edit
from distroml.runtime.script.inside.shared.variables.carried import Variables
from distroml.runtime.script.inside.shared.variables.frames import (
    Locals,
    is_function,
    script_frames,
)


def roots():
    frames = [frame for frame in script_frames() if frame.f_code.co_filename == "train.py"]
    functions = {f"{f.f_code.co_qualname}()": Locals(f) for f in frames if is_function(f)}
    return {"__main__": frames[0].f_globals} | functions


@pytest.fixture
def resume(monkeypatch):
    """Run a script, and resume it after replacing texts. Return its globals, with the ``changed`` settings."""
    monkeypatch.setattr(log, "sources", object)
    monkeypatch.setattr(edit, "current", None)

    def start(text, boundary, **given):
        module, made = ModuleType("__main__"), []
        monkeypatch.setitem(sys.modules, "__main__", module)
        monkeypatch.setattr(settings, "noted", {})
        hooks = {
            "begin": lambda: made.append(Variables(roots)),
            "boundary": lambda: boundary(made[0]),
        }
        module.__builtins__ = __builtins__ | hooks | given
        exec(compile(text, "train.py", "exec"), vars(module))
        return module

    def run(script, *replacements, files=None, **facts):
        old = new = dedent(script)
        for before, after in zip(replacements[::2], replacements[1::2], strict=True):
            assert before in new
            new = new.replace(before, after)
        states, changed = [], []

        def save(variables):
            states.append(pickle.dumps(variables.state_dict()))

        def load(variables):
            changed[:] = [path[-1] for path in edit.current.changed_among(settings.noted)]
            variables.load_state_dict(pickle.loads(states[-1]))

        start(old, save, is_first=True)
        before = {settings.key_of(path): value for path, value in settings.noted.items()}
        texts = {"train.py": (old.encode(), new.encode())} if files is None else files
        edit.current = Edit(texts, [new.encode()], before, **facts)
        module = start(new, load, is_first=False)
        module.changed = sorted(changed)
        return module

    return run


def test_edited_constants_are_found_and_hold_but_values_of_each_start_are_the_states(resume):
    script = """
        import os, random, time, torch, uuid
        class Loss:
            weight = 0.5
            def __init__(self, margin):
                self.margin = margin
        BASE, loss, config = 2, Loss(0.25), {"clip": 1.0, "old": 3, "stamp": time.time()}
        derived, weights = BASE * 7, torch.tensor([1.0, BASE])
        began, folder, pid = time.time(), f"runs/{uuid.uuid4().hex}", os.getpid()
        noise, token = torch.randn(3), random.randrange(10**6)
        start_epoch = 0 if is_first else 3
        KEPT = 5
        begin()
        boundary()
        if is_first:
            os.environ["DRAWN"] = repr((began, folder, noise, token, config["stamp"]))
        drawn, first = repr((began, folder, noise, token, config["stamp"])), os.environ["DRAWN"]
    """
    edits = (
        "= 0.5",
        "= 0.75",
        "= 2, Loss(0.25)",
        "= 3, Loss(0.125)",
        '1.0, "old": 3',
        '2.0, "new": 4',
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRAWN", "")
        new = resume(script, *edits, is_confirmed=True)
    assert new.changed == ["BASE", "clip", "derived", "margin", "weight", "weights"]
    assert (new.Loss.weight, new.loss.margin, new.derived) == (0.75, 0.125, 21)
    assert new.weights.tolist() == [1, 3]
    assert [*new.config.items()][::2] == [("clip", 2.0), ("new", 4)]
    assert (new.drawn, new.start_epoch) == (new.first, 0)


def test_a_fix_changes_no_setting_although_it_has_the_names_and_numbers_of_some(resume):
    script = """
        import random, torch
        noise, seed, done = torch.randn(3), random.randrange(10**6), 0 if is_first else 1
        def evaluate(rows):
            noise = torch.zeros(2)
            return rows[0]
        begin()
        boundary()
    """
    fix = "zeros(2)", "ones(2)", "rows[0]", "print(rows, 1, seed=seed, done=done)"
    assert resume(script, *fix).changed == []


def test_a_small_number_is_followed_through_arguments_and_results(resume):
    script = """
        def depth():
            return 1
        def train(scale):
            global result
            layers, checkpoint = depth(), {"epoch": 0 if is_first else 4}
            done = checkpoint["epoch"]
            begin()
            boundary()
            result = scale, layers, done, {"epoch": done}
        train(2)
    """
    new = resume(script, "return 1", "return 3", "train(2)", "train(4)", "done}", "done + 1}")
    assert new.changed == ["layers", "scale"]
    assert new.result[:3] == (4, 3, 0)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("config.yaml", "optimizer:\n  decay: 1\n", "optimizer:\n  decay: 2  # more\n"),
        ("config.json", '{"decay": 1, "seed": 1}', '{"decay": 2, "seed": 1}'),
        (edit.ARGUMENTS, "--decay 1", "--decay=2"),
    ],
)
def test_a_changed_configuration_reaches_what_is_computed_from_it(resume, name, old, new):
    script = """
        options = {"decay": 1 if is_first else 2, "seed": 1 if is_first else 9}
        rate = options["decay"] / 3
        begin()
        boundary()
    """
    module = resume(script, files={name: (old.encode(), new.encode())})
    assert (module.changed, module.rate) == (["decay", "rate"], 2 / 3)


def test_the_state_brings_back_nothing_that_an_edit_has_removed_and_spares_what_it_has_added(
    resume, capfd
):
    script = """
        class Meter:
            LIMIT = 3
            def __init__(self):
                self.total = 0
        def counter():
            count = 0
            def add():
                nonlocal count
                count += 1
                return count
            return add
        OLD, meter, stats, add = 1, Meter(), {"loss": 0}, counter()
        scale = lambda value: value * 2
        begin()
        boundary()
        if is_first:
            meter.total, stats["loss"], last = 7, 8, add()
            meter.debug = 1
            boundary()
    """
    new = resume(
        script,
        *("class Meter:\n    LIMIT = 3", "\n\nclass Average:", "Meter()", "Average()"),
        *("OLD, meter", "NEW, meter", '{"loss": 0}', '{"loss": 0, "top1": 0}'),
        *("value * 2", "value * 3", "    meter.debug = 1\n", ""),
    )
    assert not {"OLD", "Meter"} & vars(new).keys()
    assert (type(new.meter), vars(new.meter)) == (new.Average, {"total": 7})
    assert (new.NEW, new.stats, new.last) == (1, {"loss": 8, "top1": 0}, 1)
    assert (new.scale(1), new.add()) == (3, 2)
    assert "has no place for the state's 'meter.debug'" in "".join(capfd.readouterr())


BODY = """\
    global result
    count, history = 0, []
    same = history
    begin()
    boundary()
    if is_first:
        count += 5
        history.append(count)
        boundary()
    result = count, history, same is history
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [("main", "fit"), ("", "main"), ("main", "")],
    ids=["renamed", "put into a function", "inlined"],
)
def test_variables_follow_their_code_into_another_function(resume, old, new):
    old, new = (f"def {name}():\n{BODY}{name}()\n" if name else dedent(BODY) for name in (old, new))
    assert resume(old, old, new).result == (5, [5], True)


def test_an_extra_rank_keeps_what_depends_on_its_number(resume):
    script = """
        import random, time, torch
        number, size = (0, 2) if is_first else (2, 3)
        is_main, name, share = number == 0, f"log{number}", torch.arange(12)[number::size]
        own, shared, folder = random.Random(number), random.Random(7), f"run{size}"
        count = 0
        begin()
        boundary()
        if is_first:
            count = own.random(), shared.random()
            boundary()
    """
    facts = {"changes_ranks": True, "is_extra_rank": True, "unsteady": {("size",), ("folder",)}}
    new = resume(script, files={}, is_confirmed=True, **facts)
    assert (new.size, new.is_main, new.name, new.folder) == (3, False, "log2", "run2")
    assert new.share.tolist() == [2, 5, 8, 11]
    assert new.own.random() == new.random.Random(2).random()
    assert new.count[1] == new.random.Random(7).random() != new.shared.random()
