"""Which values an edited script keeps, and which it gets from its snapshot.

A script here calls ``begin`` where its loop begins, and ``boundary`` where the snapshot is taken or loaded.
"""

import pickle
import sys
from textwrap import dedent
from types import ModuleType, SimpleNamespace

import pytest

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected.line import STATE_SOCKET
from distroml.runtime.script.inside.state.edits import credentials, edit, settings, translation
from distroml.runtime.script.inside.state.edits.edit import Edit
from distroml.runtime.script.inside.state.edits.starts import Start, compare
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.script.inside.state.variables.frames import Locals, is_function, script_frames


def roots():
    frames = [frame for frame in script_frames() if frame.f_code.co_filename == "train.py"]
    functions = {f"{f.f_code.co_qualname}()": Locals(f) for f in frames if is_function(f)}
    return {"__main__": frames[0].f_globals} | functions


@pytest.fixture
def resume(monkeypatch):
    """Run a script, and resume it after replacing texts. Return its globals, with the ``changed`` settings.

    ``first`` and ``then`` are further globals of the first start and of the later ones.
    """
    monkeypatch.setattr(log.rank(), "sources", SimpleNamespace(files={}))
    monkeypatch.setattr(edit, "current", None)
    monkeypatch.setattr(translation, "moved", {})

    def start(text, boundary, **given):
        module, made = ModuleType("__main__"), []
        monkeypatch.setitem(sys.modules, "__main__", module)
        monkeypatch.setattr(settings, "noted", {})
        monkeypatch.setattr(credentials, "_secrets", {})
        hooks = {
            "begin": lambda: made.append(Variables(roots)),
            "boundary": lambda: boundary(made[0]),
        }
        module.__builtins__ = __builtins__ | hooks | given
        exec(compile(text, "train.py", "exec"), vars(module))
        return module

    def present():
        return Start({settings.key_of(path): value for path, value in settings.noted.items()}, [])

    def run(script, *replacements, first=(), then=(), moved=(), is_edited=True, **facts):
        old = new = dedent(script)
        for before, after in zip(replacements[::2], replacements[1::2], strict=True):
            assert before in new
            new = new.replace(before, after)
        states, changed = [], []

        def save(variables):
            states.append(pickle.dumps(variables.state_dict()))

        def load(variables):
            translation.moved.update(moved)
            if is_edited:
                found = compare(earlier, present(), trial)
                changed[:] = [key[-1] for key in found.changed]
                texts = {"train.py": (old.encode(), new.encode())} if replacements else {}
                values = earlier.settings, present().settings
                edit.current = Edit(texts, *values, **{"changed": found.changed} | facts)
            variables.load_state_dict(pickle.loads(states[-1]))

        lost, earlier = start(old, save, is_first=True, **dict(first)), present()
        start(new, lambda variables: None, is_first=False, **dict(then))
        trial = present()
        module = start(new, load, is_first=False, **dict(then))
        module.changed, module.lost, module.state = sorted(changed), lost, states[-1]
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
        derived, weights = BASE / 7, torch.tensor([1.0, BASE])
        began, folder, pid = time.time(), f"runs/{uuid.uuid4().hex}", os.getpid()
        noise, token = torch.randn(3), random.randrange(10**9)
        KEPT = 5
        begin()
        boundary()
        drawn = repr((began, folder, noise, token, config["stamp"]))
    """
    edits = (
        *("= 0.5", "= 0.75"),
        *("= 2, Loss(0.25)", "= 3, Loss(0.125)"),
        *('1.0, "old": 3', '2.0, "new": 4'),
    )
    new = resume(script, *edits, is_confirmed=True)
    assert new.changed == ["BASE", "clip", "derived", "margin", "weight", "weights"]
    assert (new.Loss.weight, new.loss.margin, new.derived) == (0.75, 0.125, 3 / 7)
    assert new.weights.tolist() == [1, 3]
    assert [*new.config.items()][::2] == [("clip", 2.0), ("new", 4)]
    assert new.drawn == new.lost.drawn


def test_a_new_local_variable_changes_no_setting(resume):
    script = """
        def main():
            begin()
            boundary()
        main()
    """
    assert resume(script, "    begin()", "    unused = 1\n    begin()").changed == []


def test_corrected_data_holds_beside_an_unseeded_split_unless_that_has_another_size(resume):
    script = """
        import torch
        labels, split, held_out = torch.tensor(LABELS), torch.randperm(99), torch.randperm(SIZE)
        begin()
        boundary()
    """
    first, then = {"LABELS": [1, 2], "SIZE": 50}, {"LABELS": [1, 3], "SIZE": 60}
    new = resume(script, first=first, then=then, is_confirmed=True)
    assert (new.labels.tolist(), len(new.held_out)) == ([1, 3], 60)
    assert new.split.tolist() == new.lost.split.tolist()


def test_a_value_inside_the_loop_follows_a_change_unless_it_was_computed_from_weights(resume):
    script = """
        RATE = 1 / 3
        def train(rate):
            count, loss = 2, 0.123456789 if is_first else 2.302585092
            boundary()
            return rate, count, loss
        begin()
        result = train(RATE)
    """
    assert resume(script, "1 / 3", "1 / 7", "2, 0.1", "4, 0.1").result == (1 / 7, 4, 0.123456789)


def test_a_limit_that_a_framework_sets_after_the_loop_has_begun_is_the_new_one(resume):
    script = """
        import types
        progress = types.SimpleNamespace(max_steps=0)
        begin()
        progress.max_steps = 100
        boundary()
    """
    assert resume(script, "100", "140", is_confirmed=True).progress.max_steps == 140


def test_a_branch_has_its_own_folders_and_the_split_of_its_origin(resume):
    script = """
        import torch, uuid
        folder, split = f"runs/{uuid.uuid4().hex}", torch.randperm(99)
        begin()
        boundary()
    """
    new = resume(script, is_branch=True)
    assert new.folder != new.lost.folder
    assert new.split.tolist() == new.lost.split.tolist()


def test_paths_follow_a_copied_project_wherever_training_has_put_them(resume):
    script = """
        import collections, pathlib, types, uuid
        out = pathlib.Path(ROOT, "out")
        options = {"run": f"{ROOT}/{uuid.uuid4().hex}", "data": "/old/data", "other": "/older/x"}
        kept, best = collections.deque(), None
        begin()
        if is_first:
            kept += [types.SimpleNamespace(path=out / str(step)) for step in range(300)]
            best = (0.5, f"{out}/best.pt")
        boundary()
    """
    facts = {"first": {"ROOT": "/old"}, "then": {"ROOT": "/old/copy"}, "is_edited": False}
    new = resume(script, moved={"/old": "/old/copy"}, **facts)
    assert [str(item.path) for item in new.kept] == [f"/old/copy/out/{n}" for n in range(300)]
    assert (str(new.out), new.best) == ("/old/copy/out", (0.5, "/old/copy/out/best.pt"))
    run = new.lost.options["run"].replace("/old", "/old/copy")
    assert new.options == {"run": run, "data": "/old/data", "other": "/older/x"}


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_state_has_no_credentials_and_the_new_ones_hold(resume, monkeypatch, is_edited):
    script = """
        import os, sys
        os.environ["HUB_TOKEN"], sys.argv = SECRETS[0], ["train.py", "--api-key", SECRETS[1]]
        url, words = f"https://hub/?t={SECRETS[0]}", {"argv": sys.argv[1:]}
        config = {"db_password": SECRETS[2], "step": 0, "eos_token": "<|endoftext|>"}
        everything = {**os.environ, "padding": "x" * 9000}
        begin()
        if is_first:
            config["step"], header = 7, f"Bearer {SECRETS[0]}"
            boundary()
        else:
            boundary()
    """
    old, now = ([f"made-up-{word}-{n}" for n in range(3)] for word in ("first", "renewed"))
    monkeypatch.setenv(STATE_SOCKET, "")
    monkeypatch.setenv("HUB_TOKEN", "")
    monkeypatch.setattr(sys, "argv", [])
    new = resume(script, first={"SECRETS": old}, then={"SECRETS": now}, is_edited=is_edited)
    assert b"made-up" not in new.state
    assert (new.url, new.header) == (f"https://hub/?t={now[0]}", f"Bearer {now[0]}")
    assert (new.words["argv"][1], new.everything["HUB_TOKEN"]) == (now[1], now[0])
    assert new.config == {"db_password": now[2], "step": 7, "eos_token": "<|endoftext|>"}
    assert new.changed == []


def test_the_state_brings_back_nothing_that_an_edit_has_removed_and_spares_what_it_has_added(
    resume,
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
            boundary()
    """
    new = resume(
        script,
        *("class Meter:\n    LIMIT = 3", "\n\nclass Average:", "Meter()", "Average()"),
        *("OLD, meter", "NEW, meter", '{"loss": 0}', '{"loss": 0, "top1": 0}'),
        *("value * 2", "value * 3"),
    )
    assert not {"OLD", "Meter"} & vars(new).keys()
    assert (type(new.meter), new.meter.total) == (new.Average, 7)
    assert (new.NEW, new.stats, new.last) == (1, {"loss": 8, "top1": 0}, 1)
    assert (new.scale(1), new.add()) == (3, 2)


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
    facts = {"changes_ranks": True, "is_extra_rank": True, "unsteady": {("folder",)}}
    new = resume(script, is_confirmed=True, changed=set(), **facts)
    assert (new.size, new.is_main, new.name, new.folder) == (3, False, "log2", "run2")
    assert new.share.tolist() == [2, 5, 8, 11]
    assert new.own.random() == new.random.Random(2).random()
    assert new.count[1] == new.random.Random(7).random() != new.shared.random()
