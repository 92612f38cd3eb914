"""Each operation on a file becomes one event, which policies can follow and steer."""

import pytest

STREAM = """
import os, pathlib, shutil, subprocess, sys
from os import remove
from _distroml_inside import callers
from _distroml_inside.hooks.table import UNDO
from _distroml_inside.workdir import events
top = os.getcwd() + "/"
def show(event):
    words = [event.kind, event.source.replace(top, ""), event.path.replace(top, "")]
    print(*filter(None, words), *["emptied"] * bool(event.flags & os.O_TRUNC), end="; ")
os.mkdir("d")
open("d/old", "w").close()
folder = os.open("d", os.O_RDONLY)
"""


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("open('a', 'w'); open(b'a'); open('a', 'r+'); open(1, closefd=False)", "write a emptied; read a; write a"),
        ("pathlib.Path('a').write_text(''); pathlib.Path('a').replace('b')", "write a emptied; rename a b"),
        ("os.open('a', os.O_CREAT, dir_fd=folder); remove('a', dir_fd=folder)", "write d/a; remove d/a"),
        ("os.link('d/old', 'a'); os.symlink('a', 'b'); os.truncate('a', 0)", "link d/old a; link b; truncate a"),
        ("os.makedirs('a/b'); os.rmdir('a/b'); os.listdir('a')", "mkdir a; mkdir a/b; rmdir a/b; list a"),
        ("shutil.rmtree('d')", "remove-tree d; read d; remove d/old; rmdir d"),
        ("os.system('true'); subprocess.run(['true'], cwd='d')", "command .; command d"),
        ("with callers.Unseen(): open('a', 'w')", ""),
    ],
)  # fmt: skip
def test_a_call_is_decoded_into_one_event(python, source, expected):
    done = python(f"{STREAM}events.subscribe(UNDO, events.KINDS, show)\n{source}")
    assert (done.stdout.removesuffix("; "), done.stderr) == (expected, "")


def test_a_policy_hears_whether_the_call_has_succeeded(python):
    source = """
events.subscribe(UNDO, [events.REMOVE], None, lambda _: print("done"), lambda _: print("failed"))
remove("d/old")
remove("d/old")
"""
    assert python(STREAM + source).stdout == "done\nfailed\n"


def test_a_policy_can_divert_a_call_and_refuse_one(python):
    source = """
def steer(event):
    if event.kind == events.WRITE:
        event.instead = "other.txt"
    else:
        event.error = PermissionError("kept")
events.subscribe(UNDO, [events.WRITE, events.REMOVE], steer, steers=True)
open(file="a.txt", mode="w").close()
remove("other.txt")
"""
    done = python(STREAM + source)
    assert (list(done.files), done.stderr.splitlines()[-1]) == (
        ["other.txt"],
        "PermissionError: kept",
    )


def test_a_policy_that_begins_during_an_event_gets_it_and_one_that_ends_leaves_no_hook(python):
    source = """
listdir = os.listdir
def release(event):
    waiting.cancel()
    events.subscribe(UNDO, [events.WRITE], show)
waiting = events.subscribe(UNDO, [events.WRITE, events.LIST], release)
open("a", "x"); open("b", "x")
print(os.listdir is listdir)
"""
    assert python(STREAM + source).stdout == "write a; write b; True\n"


def test_calls_are_alike_by_their_paths_however_those_are_passed(python):
    source = """
import pathlib
events.stream.SKIPPING_S, seen = 100, []
events.subscribe(UNDO, [events.WRITE], lambda event: seen.append(event.given) or events.SKIP_ALIKE)
for number in range(100):
    pathlib.Path(f"{number}.png").write_bytes(b"")
print(len(seen))
for number in range(100):
    open(file=f"{number}.png", mode="wb").close()
open(file="model.pt", mode="wb").close()
print(seen[-1])
"""
    assert python(STREAM + source).stdout == "32\nmodel.pt\n"


@pytest.mark.parametrize(("answer", "count"), [("events.SKIP_ALIKE", 32), ("None", 100)])
def test_many_calls_alike_are_sampled_only_if_each_policy_allows_it(python, answer, count):
    source = f"""
events.stream.SKIPPING_S, seen = 100, []
events.subscribe(UNDO, [events.WRITE], lambda event: seen.append(event.given) or {answer})
for number in range(100):
    open(f"{{number}}.png", "w").close()
print(len(seen))
open("model.png", "w")
events.end_skipping()
open("100.png", "w")
print(*seen[-2:])
"""
    assert python(STREAM + source).stdout == f"{count}\nmodel.png 100.png\n"
