"""What only a directory does; the rest is in ``test_stores``."""

from __future__ import annotations

import errno
import hashlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distroml.errors import StoreError
from distroml.runtime.storage.stores import publishing
from distroml.runtime.storage.stores.file import TEMPORARY_PREFIX, FileStore


@pytest.fixture
def store(tmp_path: Path) -> FileStore:
    return FileStore(tmp_path / "store")


def test_of_two_writers_at_once_one_wins(store: FileStore, monkeypatch) -> None:
    """The other one appears between our check and our link."""
    link = os.link

    def late(source, target) -> None:
        Path(target).write_bytes(b"theirs")
        link(source, target)

    monkeypatch.setattr(os, "link", late)
    stored = store.put_if_absent("x", [b"ours"])
    assert not stored.created
    assert stored.sha256 == hashlib.sha256(b"theirs").hexdigest()


@pytest.fixture
def no_links(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as Azure Files over SMB."""

    def refuse(source: Path, target: Path) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)


def test_without_hard_links_one_writer_wins_all_the_same(store: FileStore, no_links: None) -> None:
    store.health()
    ready = threading.Barrier(8)

    def write(number: int) -> bool:
        with store.stage("d/x", 1) as staged:
            staged.write(0, str(number).encode())
            staged.sync()
            ready.wait(20)
            return staged.publish()

    with ThreadPoolExecutor(8) as threads:
        won = list(threads.map(write, range(8)))
    assert won.count(True) == 1
    assert store.read("d/x") == str(won.index(True)).encode()
    assert not store.put_if_absent("d/x", [b"later"]).created
    assert store.list("") == ["d/x"]
    assert [file.name for file in (store.root / "d").iterdir()] == ["x"]


def test_a_name_that_could_not_be_used_is_free_again(
    store: FileStore, no_links: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(source: Path, target: Path) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", full)
        with pytest.raises(StoreError, match="No space left"):
            store.put_if_absent("x", [b"first"])
    assert store.put_if_absent("x", [b"second"]).created


def test_a_file_system_that_keeps_nobody_apart_is_refused_by_name(
    store: FileStore, no_links: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "file_system_of", lambda _: "fuse.s3fs")
    for use in (store.health, lambda: store.put_if_absent("x", [b""])):
        with pytest.raises(StoreError, match=r"\(fuse\.s3fs\) has no hard links.*s3://"):
            use()
    assert store.list("") == []


def test_the_kind_of_a_file_system_is_known(tmp_path: Path) -> None:
    device = tmp_path.stat().st_dev
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "22 28 0:0 / /proc rw - proc proc rw\n"
        f"29 28 {os.major(device)}:{os.minor(device)} / /mnt/a\\040b rw shared:1 - cifs //host/share rw\n"
    )
    assert publishing.file_system_of(tmp_path, mounts) == "cifs"
    assert publishing.file_system_of(tmp_path, tmp_path / "none") == ""


def test_a_failed_write_leaves_nothing(store: FileStore, monkeypatch) -> None:
    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    (store.root / "d").mkdir(parents=True)
    with pytest.raises(StoreError, match=r"cannot write 'd/x': No space left on device"):
        store.put_if_absent("d/x", [b"data"])
    assert list((store.root / "d").iterdir()) == []


def test_orphans_are_removed_once_old(store: FileStore) -> None:
    store.put_if_absent("r/x", [b"x"])
    orphan = store.root / "r" / f"{TEMPORARY_PREFIX}1-abc"
    orphan.write_bytes(b"half")
    written = orphan.stat().st_mtime
    assert store.list("r") == ["r/x"]
    assert store.remove_orphans("r", now=written + 10, min_age_s=60) == 0
    assert store.remove_orphans("r", now=written + 60, min_age_s=60) == 1
    assert not orphan.exists()
    assert store.read("r/x") == b"x"


def test_a_folder_of_nothing_but_orphans_goes_with_them(store: FileStore) -> None:
    for number in range(2):
        orphan = store.root / "r" / "ckpt" / f"{TEMPORARY_PREFIX}{number}-abc"
        orphan.parent.mkdir(parents=True, exist_ok=True)
        orphan.write_bytes(b"half")
    assert store.remove_orphans("r", now=orphan.stat().st_mtime + 60, min_age_s=60) == 2
    assert list((store.root / "r").iterdir()) == []


def test_health(store: FileStore, tmp_path: Path) -> None:
    store.health()
    assert list(store.root.iterdir()) == []
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError):
        FileStore(tmp_path / "file" / "below").health()


def test_a_folder_that_another_host_deletes_meanwhile_is_deleted(tmp_path, monkeypatch) -> None:
    (tmp_path / "state" / "inner").mkdir(parents=True)
    rmdir = Path.rmdir

    def second(folder: Path) -> None:
        rmdir(folder)
        rmdir(folder)

    monkeypatch.setattr(Path, "rmdir", second)
    FileStore(tmp_path).delete("state")
    assert not (tmp_path / "state").exists()


def failing(monkeypatch, owner, name, number, times):
    call, left = getattr(owner, name), iter(range(times))

    def fail(*arguments, **options):
        if next(left, None) is not None:
            raise OSError(number, os.strerror(number))
        return call(*arguments, **options)

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.parametrize(
    ("owner", "name", "use", "result"),
    [
        (Path, "open", lambda store: store.read("d/x"), b"1"),
        (Path, "open", lambda store: store.read_into("d/x", memoryview(bytearray(2))), 1),
        (Path, "stat", lambda store: store.size("d/x"), 1),
        (os, "scandir", lambda store: store.list("d"), ["d/x"]),
        (os, "link", lambda store: store.put_if_absent("d/y", [b""]).created, True),
        (Path, "replace", lambda store: store.put_latest("d/x", b""), None),
        (Path, "rmdir", lambda store: store.delete("d"), None),
    ],
)
def test_a_stale_handle_is_tried_again_and_never_passes_for_a_missing_file(
    store, monkeypatch, owner, name, use, result
) -> None:
    store.put_latest("d/x", b"1")
    with monkeypatch.context() as patch:
        failing(patch, owner, name, errno.ESTALE, 100)
        with pytest.raises(StoreError, match="Stale file handle"):
            use(store)
    failing(monkeypatch, owner, name, errno.ESTALE, 2)
    assert use(store) == result


def test_a_file_is_found_although_its_absence_was_cached(store, monkeypatch) -> None:
    store.put_latest("d/x", b"1")
    failing(monkeypatch, Path, "stat", errno.ENOENT, 1)
    assert store.size("d/x") == 1


def test_a_deleted_file_that_nfs_keeps_for_its_reader_is_no_error(store, monkeypatch) -> None:
    store.put_latest("d/e/.nfs0001", b"1")
    failing(monkeypatch, Path, "unlink", errno.EBUSY, 1)
    store.delete("d")
