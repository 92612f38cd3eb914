"""Which differences between two starts count as the user's changes."""

import calendar
import time

import pytest

from distroml.runtime.script.inside.state.edits import places
from distroml.runtime.script.inside.state.edits.settings import EXTENT, SEED
from distroml.runtime.script.inside.state.edits.stamps import Stamps
from distroml.runtime.script.inside.state.edits.starts import (
    Start,
    compare,
    may_be_counted,
    moved_folders,
    suspect_data,
)

MONDAY, FRIDAY = (calendar.timegm((2027, 1, day, hour, 3, 20)) for day, hour in ((4, 14), (8, 9)))
OFFSET_S = 7200


def start(at_s, job, value, name="value", arguments=(), **fields):
    stamps = Stamps((at_s, at_s + 90), (at_s % 10**5, at_s % 10**5 + 90), OFFSET_S, (job, "node7"))
    return Start({(name,): value}, [*arguments], stamps, **fields)


def verdict(old, new, again=None, name="value", loaded=(), arguments=(), **fields):
    trial = None if again is None else start(FRIDAY - 30, "8150", again, name)
    first = start(MONDAY, "4711", old, name, **fields)
    later = start(FRIDAY, "8150", new, name, arguments, checkpoints=len(loaded))
    found = compare(first, later, trial, loaded)
    return next((kind for kind, keys in found._asdict().items() if keys), "same")


@pytest.mark.parametrize(
    "form",
    [
        "runs/%Y-%m-%d",
        "outputs/%Y-%m-%d/%H-%M-%S",
        "%Y%m%d_%H%M%S_lr0.1",
        "%y%m%d%H%M",
        "runs/%b%d_%H-%M-%S",
        "%d.%m.%Y",
        "%Y-%m-%dT%H:%M:%S.004512",
        "log-%H%M%S.txt",
    ],
)
@pytest.mark.parametrize("offset_s", [0, OFFSET_S])
def test_a_dated_name_needs_no_second_start(form, offset_s):
    old, new = (time.strftime(form, time.gmtime(at + offset_s + 50)) for at in (MONDAY, FRIDAY))
    assert verdict(old, new) == "stamped"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (MONDAY + 0.5, FRIDAY + 2.25),
        (MONDAY * 1000 + 7, FRIDAY * 1000 + 9),
        (MONDAY % 10**5 + 0.5, FRIDAY % 10**5 + 0.25),
        (f"run-{MONDAY}", f"run-{FRIDAY}"),
        ("/scratch/4711/out", "/scratch/8150/out"),
        (4711, 8150),
    ],
)
def test_nor_do_clocks_and_the_number_of_the_job(old, new):
    assert verdict(old, new) == "stamped"


@pytest.mark.parametrize(
    ("old", "new", "again", "expected"),
    [
        (0.1, 0.01, None, "unknown"),
        (0.1, 0.01, 0.01, "changed"),
        (17, 93, 41, "unsteady"),
        ("20270104_1603_32", "20270108_1103_64", "20270108_1103_64", "changed"),
        ("short/20270104-160330", "long/20270108-110330", "long/20270108-110301", "changed"),
        ("runs/a1f3", "runs/9c2e", "runs/77b0", "unsteady"),
        ("short/a1f3", "long/9c2e", "long/77b0", "changed"),
        ("a1f3-lr1", "9c2e-lr3", "77b0-lr3", "changed"),
        ("runs/exp3", "runs/exp5", "runs/exp4", "unsteady"),
        ("runs/short3", "runs/long2", "runs/long1", "changed"),
        ((3, 1, 2), (2, 3, 1), (1, 3, 2), "unsteady"),
        ((3, 1, 2), (2, 1), (1, 2), "changed"),
    ],
)
def test_a_second_start_decides_the_rest(old, new, again, expected):
    assert verdict(old, new, again) == expected


def test_a_new_argument_is_the_users_choice_even_if_it_is_a_date():
    assert verdict(0.1, 0.0003, arguments=["--lr", "3e-4"]) == "changed"
    old, new = "runs/2027-01-04", "runs/2027-01-08"
    assert verdict(old, new, arguments=[f"--out={new}"]) == "changed"


def test_only_a_number_at_the_end_of_a_name_may_count_folders():
    assert may_be_counted("runs/exp/weights", "runs/exp2/weights")
    assert may_be_counted("logs/version_9", "logs/version_10")
    assert not may_be_counted("runs/lr0.1", "runs/lr0.3")
    assert not may_be_counted("runs/short", "runs/long")


def test_what_is_known_to_be_unsteady_needs_no_second_start_again():
    assert verdict(b"a", b"b", unsteady=frozenset([("value",)])) == "unsteady"


def test_numbers_from_the_scripts_own_checkpoint_are_no_changes_but_more_epochs_are():
    loaded = {("epoch", 2), ("lr", 0.01), ("weight_decay", 0.5)}
    assert verdict(0, 3, name="start_epoch", loaded=loaded) == "resumed"
    assert verdict(0, b"a tensor", name="best", loaded=loaded) == "resumed"
    assert verdict((1.0,), (1.0, 0.5), loaded=loaded, resumed={("value",)}) == "resumed"
    assert verdict(0, 3, loaded=loaded, checkpoints=len(loaded)) == "unknown"
    assert verdict(0.1, 0.01, name="lr", loaded=loaded) == "stamped"
    assert verdict(2, 3, name="epochs", loaded=loaded) == "unknown"
    assert verdict(0.1, 0.5, name="lr", loaded=loaded) == "unknown"


def test_only_seeded_data_on_the_same_hardware_is_suspect_without_a_changed_input():
    values = {("labels",): b"a", ("labels", EXTENT): (9,), ("cores",): 4, SEED: 0}
    keys, seeded = {("labels",), ("cores",)}, Start(values, [], arithmetic="AVX2")
    assert suspect_data(seeded, seeded, keys) == {("labels",)}
    assert not suspect_data(seeded, seeded._replace(checkpoints=7), keys)
    assert not suspect_data(seeded._replace(arithmetic="AVX512"), seeded, keys)
    assert not suspect_data(seeded, seeded._replace(settings=values | {SEED: None}), keys)


@pytest.mark.parametrize(
    ("old", "new", "values", "expected"),
    [
        (("/a", "/a", "/s"), ("/a", "/a", "/t"), ("", ""), {}),
        (("/a", "/a", "/s"), ("/a", "/a/sub", "/s"), ("", ""), {}),
        (("/a/src", "/a", ""), ("/b/src", "/b", ""), ("", ""), {"/a/src": "/b/src", "/a": "/b"}),
        (("", "", ""), ("/b", "/b", ""), ("/a/out/x", "/b/out/x"), {"/a": "/b"}),
        (("", "", ""), ("/b", "/b", ""), ("/b/out/x", "/b/out/y"), {}),
        (("/code", "/a", "/a/s"), ("/code", "/b", "/b/s"), ("", ""), {"/a": "/b"}),
        (("/a/p", "/a/p", ""), ("/b/p", "/b/p", ""), ("/a/data", "/a/data"), {"/a/p": "/b/p"}),
        (("/a/p", "/a/p", ""), ("/b/p", "/b/p", ""), ("/a/out", "/b/out"), {"/a/p": "/b/p", "/a": "/b"}),
    ],
)  # fmt: skip
def test_a_project_has_moved_as_far_as_the_two_starts_show(old, new, values, expected):
    starts = (Start({("path",): value}, [], folders=at) for value, at in zip(values, (old, new), strict=True))  # fmt: skip
    assert moved_folders(*starts) == expected


def test_changed_values_show_which_folders_are_the_earlier_starts(tmp_path):
    for name in ("short", "runs/lr0.1-a"):
        (tmp_path / name).mkdir(parents=True)
    values = [("short", "long"), (0.1, 0.3), ("sgd", "adam"), (".", "out")]
    found = places.replaced_by(values, str(tmp_path), [f"{tmp_path}/runs/lr0.3-a/log.txt"])
    pairs = ("short", "long"), ("runs/lr0.1-a", "runs/lr0.3-a")
    assert found == {(f"{tmp_path}/{old}", f"{tmp_path}/{new}") for old, new in pairs}
