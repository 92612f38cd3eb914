"""What the command line decides before a replay's process starts."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path
from typing import Any

import pytest

from distroml.errors import ConfigError, InvalidRequest, InvalidTree, NotFound, PermissionDenied
from distroml.sdk.replay import choosing, computing
from distroml.sdk.replay.fetching import unpack


def job(status: str = "COMPLETED", **spec: Any) -> Any:
    known = {"job_id": "job", "status": status, "total_steps": 20, "submitted_by": "ada"}
    return known | {"spec": {"framework": "pytorch", **spec}}


def test_older_checkpoints_and_the_beginning_follow_the_newest() -> None:
    assert choosing.starts([4, 8, 12], 12, None, 0) == [8, 4, 0]
    assert choosing.starts([8, 12], 12, 0, 6) == [6]
    with pytest.raises(NotFound, match=r"It has 4, 8\."):
        choosing.starts([4, 8, 12], 12, 12, 0)


def test_the_step_in_which_a_job_failed_can_be_replayed() -> None:
    choosing.check_step(job("FAILED"), 8, 1, 7)
    for status, step, last in (("FAILED", 9, 7), ("COMPLETED", 8, 7), ("FAILED", 21, 20)):
        with pytest.raises(InvalidRequest, match="has the steps 1 to"):
            choosing.check_step(job(status), step, 1, last)


@pytest.mark.parametrize(
    "spec",
    [
        {"code": "abc"},
        {"entrypoint": "a:B"},
        {"env": {"PYTHONPATH": "/shared"}},
        {"dataset_options": {"transform": "a:b"}},
        {"framework": "huggingface"},
    ],
)
def test_only_the_code_of_others_needs_trust(spec: dict[str, Any]) -> None:
    choosing.check_trust(job(), "bo")
    choosing.check_trust(job(**spec), "ada")
    with pytest.raises(PermissionDenied, match="--trust"):
        choosing.check_trust(job(**spec), "bo")


@pytest.mark.parametrize(
    ("missing", "advice"),
    [
        ("torch", "lacks torch: pip install . in DistroML's repository"),
        ("flax", r"pip install '\.\[jax\]'"),
    ],
)
def test_missing_packages_are_named(
    monkeypatch: pytest.MonkeyPatch, missing: str, advice: str
) -> None:
    monkeypatch.setattr(computing, "find_spec", lambda name: None if name == missing else name)
    with pytest.raises(ConfigError, match=advice):
        computing.check_machine("jax")


@pytest.mark.parametrize(
    "members", [{"../out": ""}, {"link": ".."}, {"link": "inner", "link/file": ""}]
)
def test_code_is_unpacked_only_within_its_directory(
    tmp_path: Path, members: dict[str, str]
) -> None:
    with tarfile.open(tmp_path / "code.tar", "w") as tar:
        for name, link in members.items():
            member = tarfile.TarInfo(name)
            member.type, member.linkname = tarfile.SYMTYPE if link else tarfile.REGTYPE, link
            tar.addfile(member, io.BytesIO())
    with pytest.raises(InvalidTree):
        unpack(tmp_path / "code.tar", tmp_path / "code")
    assert [one.name for one in tmp_path.iterdir()] == ["code.tar"]
