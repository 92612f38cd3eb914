"""``distroml.dataset`` without a cluster, and how ``DatasetRegistry`` groups files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import distroml
from distroml.errors import InvalidDataset, InvalidRequest
from distroml.sdk.registry import groups_of
from tests.runtime.datasets.samples import number_of, write_dataset


@pytest.fixture(autouse=True)
def _beside_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_dataset("csv", tmp_path / "tables", samples=12, files=2)
    (tmp_path / "train.jsonl").write_text('{"number": 12}\n{"number"\n{"number": 13}\n')
    monkeypatch.chdir(tmp_path)


def test_paths_are_indexed_on_the_spot_and_mixed() -> None:
    with pytest.warns(UserWarning, match="1 broken sample.* train.jsonl, line 2"):
        mix = distroml.dataset(
            {"./tables": 3, "train.jsonl": 1}, transform=number_of, on_error="skip"
        )
    assert list(mix) == list(range(14))
    assert [one.weight for one in mix.members] == [3, 1]
    assert len(distroml.dataset(Path("tables"), include="*0.csv")) == 6
    with pytest.raises(InvalidDataset, match=r"train\.jsonl, line 2"):
        distroml.dataset("train.jsonl")


@pytest.mark.parametrize(
    ("reference", "options", "told"),
    [
        (None, {}, "this is not a job"),
        ("tables", {"format": "csv"}, "write a relative one as './data'"),
        ("./tables", {"formt": "csv"}, "unknown field `formt`. Files are read by: format"),
        ("./tables", {"project": "speech"}, "no such name is given"),
        (["wiki"], {}, "A dataset is a name"),
        ({"wiki": "much"}, {}, "with numbers as weights"),
    ],
)
def test_what_would_have_no_effect_is_refused(
    reference: Any, options: dict[str, Any], told: str
) -> None:
    with pytest.raises(InvalidRequest, match=told):
        distroml.dataset(reference, **options)


@settings(max_examples=100)
@given(st.lists(st.integers(0, 9), min_size=1, max_size=20), st.integers(1, 30))
def test_groups_have_all_files_and_enough_samples(samples: list[int], shard_size: int) -> None:
    groups = groups_of(samples, shard_size)
    assert [file for group in groups for file in group] == list(range(len(samples)))
    least = min(shard_size, sum(samples))
    assert all(sum(samples[group.start : group.stop]) >= least for group in groups)
    assert all(sum(samples[group.start : group.stop - 1]) < shard_size for group in groups[:-1])
    assert len(groups_of(samples, None)) == len(samples)


def test_what_registering_would_warn_of_is_told_on_the_spot(tmp_path: Path) -> None:
    (tmp_path / "old.csv").write_bytes("town,size\nMálaga,5\n".encode("latin-1"))
    with pytest.warns(UserWarning, match="old.csv is not UTF-8") as told:
        assert distroml.dataset("./old.csv")[0]["town"] == "Málaga"
    assert told[0].filename == __file__
