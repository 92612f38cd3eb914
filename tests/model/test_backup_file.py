"""The file of a backup: standard tools read it, and no damage goes unnoticed."""

from __future__ import annotations

import io
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from distroml.consensus.state import ClusterState, encode_state
from distroml.errors import StoreError
from distroml.model import backup_file, levels
from distroml.model.backup_file import HEADER, STATE, Header, Missing, Writer, as_json

SHARD = (
    f"store/job-{'1' * 16}/run-{'2' * 16}/checkpoints/ckpt_step_00000010/worker_0.g1001.safetensors"
)
FILES = {SHARD: b"weights" * 100, "history/job-1/floor.run-1.2": b""}


def archive(
    state: ClusterState | None = None,
    files: dict[str, bytes] = FILES,
    missing: Sequence[str] = (),
    **changed: Any,
) -> bytes:
    state = state or ClusterState(level=levels.NEWEST)
    fields = {"level": state.level, "version": "1.0", "cluster_id": "distroml", "node": "a"}
    fields |= {"at": 1e9, "index": state.index, "term": 1, "timeline": 0, "jobs": len(state.jobs)}
    header = Header(**fields | {"with_files": bool(files)} | changed)
    writer = Writer(header.at, io.BytesIO())
    members = {HEADER: as_json(header), STATE: encode_state(state), **files}
    parts = [b"".join(writer.member(name, io.BytesIO(data))) for name, data in members.items()]
    return b"".join([*parts, *writer.end(Missing(count=len(missing), reasons=list(missing)))])


def refusal(path: Path, data: bytes) -> str:
    path.write_bytes(data)
    with pytest.raises(StoreError, match=str(path)) as refused:
        backup_file.read(path)
    return refused.value.detail


@pytest.mark.integration
def test_backup_round_trips_and_works_with_tar_and_sha256sum(tmp_path: Path) -> None:
    (path := tmp_path / "b.tar").write_bytes(archive())
    taken: dict[str, bytes] = {}
    read = backup_file.read(path, lambda name, chunks: taken.update({name: b"".join(chunks)}))
    assert (taken, read.files, read.size_bytes) == (FILES, 2, path.stat().st_size)
    subprocess.run("tar -xf b.tar && sha256sum -c SHA256SUMS", shell=True, cwd=tmp_path, check=True)
    assert (tmp_path / SHARD).read_bytes() == FILES[SHARD]


def test_a_file_that_ends_early_is_called_truncated(tmp_path: Path) -> None:
    whole = archive()
    for length in (*range(512, len(whole), 128), len(whole) - 1):
        assert "is truncated" in refusal(tmp_path / "b.tar", whole[:length]), length


def test_a_changed_byte_is_noticed_and_its_member_named(tmp_path: Path) -> None:
    whole, path = archive(files={"store/blobs/a": b"weights"}), tmp_path / "b.tar"
    for at in range(0, len(whole), 37):
        refusal(path, whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
    assert "altered: store/blobs/a" in refusal(path, whole.replace(b"weights", b"Weights"))
    assert "altered at its end" in refusal(path, whole + b"\0")


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"", "is not a backup"),
        (b"text\n" * 1000, "is not a backup"),
        (archive(format=backup_file.FORMAT + 1, version="9.9"), "newer version, 9.9"),
        (archive(level=levels.NEWEST + 1), "newer version"),
        (archive(files={"store/../outside": b""}), "no backup has 'store/../outside'"),
    ],
    ids=["empty", "text", "format", "level", "path"],
)
def test_other_files_are_refused(tmp_path: Path, data: bytes, said: str) -> None:
    assert said in refusal(tmp_path / "b.tar", data)
