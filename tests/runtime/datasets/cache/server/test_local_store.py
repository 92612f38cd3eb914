"""Directories as people have them."""

import errno
import os
import time
from types import SimpleNamespace

import pytest

from distroml.errors import DataAway, DatasetChanged, InvalidDataset, InvalidSpec
from distroml.runtime.datasets.stores.confined import ConfinedStore
from distroml.runtime.datasets.stores.local import stamp_of
from distroml.runtime.datasets.stores.opening import open_store
from distroml.spec.store_urls import data_url, parse_data_url
from tests.runtime.workspace.isolation.privileges import VISION_UID


def listed(place):
    return {file.name: file.size_bytes for file in open_store(place).list()}


def test_links_are_followed_and_what_is_no_file_is_passed_over(tmp_path):
    snapshot = tmp_path / "snapshots" / "main"
    open_store(tmp_path).write("blobs/1f", b"0123456789")
    for name in ("deep/er/a b%20#?.txt", ".hidden", ".git/config"):
        open_store(snapshot).write(name, b"abc")
    (snapshot / "train.jsonl").symlink_to("../../blobs/1f")
    (snapshot / "linked").symlink_to("../../blobs")
    (snapshot / "deep" / "loop").symlink_to("..")
    os.mkfifo(snapshot / "pipe")

    assert listed(snapshot) == {"train.jsonl": 10, "linked/1f": 10, "deep/er/a b%20#?.txt": 3}
    store = open_store(open_store(snapshot).url)
    assert store.read("train.jsonl", 8, 2**60) == (b"89", 10)
    assert store.read("train.jsonl", 20, 5) == (b"", 10)
    for name in ("pipe", "deep", "gone", "train.jsonl/x"):
        with pytest.raises(DatasetChanged, match=f"has no file '{name}'"):
            store.read(name, 0, 1)


@pytest.mark.parametrize(
    ("name", "target", "said"),
    [
        (b"half", b"nowhere", "'half' in .* is broken"),
        (b"self", b"self", "'self' in .*Too many levels"),
        (b"caf\xe9", b"../there", r"caf\\xe9.* is not UTF-8"),
    ],
)
def test_a_file_that_cannot_be_taken_is_named(tmp_path, name, target, said):
    (tmp_path / "there").touch()
    (tmp_path / "data").mkdir()
    os.symlink(target, bytes(tmp_path / "data") + b"/" + name)
    with pytest.raises(InvalidDataset, match=said):
        listed(tmp_path / "data")


def test_a_path_may_name_one_file(tmp_path):
    (path := tmp_path / "100% #1.csv").write_bytes(b"a,b")
    store = open_store(open_store(path).url)
    assert listed(store.url) == {path.name: 3}
    assert store.read(path.name, 0, 9).data == b"a,b"


def settled_stamp(place, name):
    deadline_s = time.monotonic() + 30
    while not (stamp := {one.name: one.stamp for one in open_store(place).list()}[name]):
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    return stamp


def test_a_stamp_changes_although_size_and_modification_time_are_kept(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name)
        os.utime(tmp_path / name, ns=(0, 0))
    (link := tmp_path / "link").symlink_to("a")
    stamps = [settled_stamp(tmp_path, "link")]
    assert stamps == [settled_stamp(tmp_path / "a", "a")]
    link.unlink()
    link.symlink_to("b")
    stamps.append(settled_stamp(tmp_path, "link"))
    link.write_text("c")
    os.utime(link, ns=(0, 0))
    assert len({*stamps, settled_stamp(tmp_path, "link")}) == 3


@pytest.mark.parametrize(
    ("modified_s", "changed_s", "has_stamp"),
    [
        (99.5, 99.5, True),
        (0, 99.99, False),
        (100.5, 100.5, False),  # while the directory was listed
        (98, 98, False),  # FAT counts in steps of two seconds
        (90, 90, True),
        (5000.5, 99.5, True),
        (0, 0, False),
    ],
)
def test_a_file_has_no_stamp_while_a_write_might_not_change_it(modified_s, changed_s, has_stamp):
    found = SimpleNamespace(
        st_mtime_ns=int(modified_s * 10**9), st_ctime_ns=int(changed_s * 10**9), st_ino=7
    )
    assert bool(stamp_of(found, 100 * 10**9, 101 * 10**9)) == has_stamp


def test_a_path_that_a_node_lacks_is_said_with_its_name(tmp_path):
    store = open_store(tmp_path / "mnt", node="b")
    for use in (lambda: list(store.list()), lambda: store.read("x", 0, 1)):
        with pytest.raises(InvalidDataset, match=r"There is no .*/mnt on node 'b'"):
            use()


@pytest.mark.parametrize("name", ["../x", "/etc/x", "a//b", "a\0"])
def test_no_name_leads_out(tmp_path, name):
    store = open_store(tmp_path / "data")
    for use in (lambda: store.read(name, 0, 1), lambda: store.write(name, b"")):
        with pytest.raises(InvalidDataset, match="is not the name of a file"):
            use()


@pytest.mark.parametrize(
    ("number", "kind"),
    [(errno.ESTALE, DataAway), (errno.EIO, DataAway), (errno.EACCES, InvalidDataset)],
)
def test_errors_that_may_pass_are_told_from_the_others(tmp_path, monkeypatch, number, kind):
    def failing(*_):
        raise OSError(number, os.strerror(number))

    store = open_store(tmp_path)
    store.write("x", b"old")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", failing)
        patch.setattr(os, "open", failing)
        for use in (lambda: store.read("x", 0, 1), lambda: store.write("x", b"new")):
            with pytest.raises(kind, match=f"'x' in .*{os.strerror(number)}"):
                use()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"x": b"old"}


def test_a_confined_store_follows_no_link_out_of_its_directory(tmp_path):
    open_store(tmp_path).write("data/own", b"own")
    open_store(tmp_path).write("other/planted", b"planted")
    (tmp_path / "data" / "inside").symlink_to("own")
    (tmp_path / "data" / "outside").symlink_to("../other/planted")
    (tmp_path / "data" / "folder").symlink_to("../other")
    (tmp_path / "mounted").symlink_to("other/../data")

    store = ConfinedStore(tmp_path / "mounted")
    assert store.read("inside", 0, 9).data == b"own"
    for name in ("outside", "folder/planted"):
        with pytest.raises(InvalidDataset, match="behind a link that leaves"):
            store.read(name, 0, 9)
    if os.geteuid() == 0:
        os.lchown(tmp_path / "mounted", VISION_UID, VISION_UID)
        with pytest.raises(InvalidDataset, match="behind a link that leaves"):
            store.read("own", 0, 9)


@pytest.mark.parametrize(
    ("given", "usual"),
    [
        ("//mnt/./a b//100%/", "file:///mnt/a%20b/100%25"),
        ("file:///mnt/a%20b", "file:///mnt/a%20b"),
        ("s3://b1/year=2024/?region=x&endpoint=http://h:1", "s3://b1/year=2024?endpoint=http://h:1&region=x"),
    ],
)  # fmt: skip
def test_a_place_has_one_spelling(given, usual):
    assert data_url(parse_data_url(given, "url")) == usual
    assert parse_data_url(usual, "url") == parse_data_url(given, "url")


@pytest.mark.parametrize(
    "text", ["local", "data/x", "https://h/x", "/a/../b", "/", "s3://k:s@b1/x"]
)
def test_what_is_no_place_names_its_field(text):
    with pytest.raises(InvalidSpec) as raised:
        parse_data_url(text, "url")
    assert raised.value.field == "url"
    assert "checkpoint" not in raised.value.detail
