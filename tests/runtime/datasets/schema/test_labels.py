"""Labels go by the names of their classes: in mixes, held-out data, and after the weights of another job."""

from __future__ import annotations

import json
from collections import deque
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import distroml
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.training.adapter import job_labels
from distroml.sdk import datasets
from distroml.spec import JobSpec
from tests.runtime.datasets.formats.test_images import write
from tests.runtime.datasets.indexed import index_of

BUILT_IN, ADAPTER = JobSpec(), JobSpec(entrypoint="own:Adapter")


def table(file: Path, names: str) -> Path:
    """A row for each class, which is a letter, and one without."""
    file.parent.mkdir(exist_ok=True)
    label, numbers = {"_type": "ClassLabel", "names": list(names)}, [*range(len(names)), -1]
    features = {"label": label, "tags": {"_type": "List", "feature": label}}
    rows = pa.table({"name": [*names, "?"], "label": numbers, "tags": [[n, n] for n in numbers]})
    told = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(rows.replace_schema_metadata(told), file)
    return file.parent


@pytest.fixture
def opened(tmp_path: Path) -> Any:
    def member(names: str) -> Member:
        place = table(tmp_path / names / "a.parquet", names)
        return Member(names, index_of(place), DirectSupply(LocalStore(place)))

    return lambda *parts, **options: Dataset([*map(member, parts)], **options)


def numbers(data: Dataset) -> list[int]:
    return [one["label"] for one in data]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("parts", "classes"), [(("ba", "cb"), "abc"), (("ca", "cba"), "cba"), (("ba", "ab"), "ab")]
)
def test_a_mix_however_it_is_written(parts: tuple[str, ...], classes: str, opened: Any) -> None:
    for data in (opened(*parts), opened(*reversed(parts))):
        assert data.classes["label"] == tuple(classes)
        [batch] = data.batches(len(data), collate=list)
        for one in (*data, *batch):
            assert [one["label"], *one["tags"]] == [classes.find(one["name"])] * 3
    assert numbers(opened("ab", "ba", classes=False)) == [0, 1, -1] * 2


def test_a_name_that_is_there_twice_keeps_both_numbers(opened: Any) -> None:
    assert numbers(opened("aba", "aba")) == [0, 1, 2, -1] * 2


def test_files_of_one_dataset_must_agree(tmp_path: Path) -> None:
    table(tmp_path / "1.parquet", "ab")
    summary = index_of(table(tmp_path / "2.parquet", "abc")).summary
    assert labels.classes_of(summary)["label"] == ("a", "b", "c")
    with pytest.raises(InvalidDataset, match=r"'3.parquet' number the classes of 'label' diff"):
        index_of(table(tmp_path / "3.parquet", "ba"))


def test_a_script_is_told_and_has_an_option(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(datasets, "_opened", deque())
    train = distroml.dataset(write(tmp_path / "1", "a/1.png", "b/1.png", "c/1.png"))
    held_out = write(tmp_path / "2", "b/1.png", "c/1.png")
    assert numbers(distroml.dataset(held_out, classes=train.classes)) == [1, 2]
    with pytest.warns(UserWarning, match=r"classes=first.classes"):
        assert numbers(distroml.dataset(held_out)) == [0, 1]
    with pytest.raises(InvalidDataset, match="does not name the classes of 'kind'"):
        distroml.dataset(held_out, classes={"kind": ["a"]})


def test_held_out_data(opened: Any, capfd: Any) -> None:
    train = opened("abc")
    assert numbers(job_labels.held_out(opened("cb"), train, BUILT_IN)) == [2, 1, -1]
    assert numbers(job_labels.held_out(opened("db"), train, ADAPTER)) == [3, 1, -1]
    assert numbers(job_labels.held_out(opened("xy"), train, BUILT_IN)) == [0, 1, -1]
    assert "share no name" in capfd.readouterr().out
    with pytest.raises(InvalidDataset, match=r"are missing from .*: d\. .*classes: 4"):
        job_labels.held_out(opened("db"), train, BUILT_IN)


@pytest.mark.parametrize(
    ("lineage", "own", "spec", "classes", "is_told"),
    [
        (["abc"], "bc", BUILT_IN, "abc", False),
        (["abc", "bc"], "c", BUILT_IN, "abc", False),
        (["abc"], "cba", ADAPTER, "abc", False),
        (["abc"], "bc", ADAPTER, "bc", True),
        (["ab"], "bc", BUILT_IN, "bc", True),
    ],
)
def test_label_numbers_follow_the_jobs_lineage(
    lineage: list[str],
    own: str,
    spec: JobSpec,
    classes: str,
    is_told: bool,
    opened: Any,
    capfd: Any,
) -> None:
    data = job_labels.align_with_lineage(
        [{"label": tuple(one)} for one in lineage], opened(own), spec
    )
    assert numbers(data) == [*map(classes.index, own), -1]
    assert ("init_from" in capfd.readouterr().out) == is_told


def test_a_job_that_maps_the_labels_of_its_mix_keeps_them(opened: Any) -> None:
    spec = JobSpec(dataset_options={"transform": "own:mapped", "classes": 4})
    assert numbers(job_labels.settled(opened("ab", "cd"), spec)) == [0, 1, -1] * 2
