"""``prepare`` from the ranks' work to the samples of the new dataset."""

from __future__ import annotations

import gzip
import itertools
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import Preparation, key_of, preparing
from distroml.runtime.datasets.index import decode, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.registry.results import Outcome, check_shared
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.packing import TokenPacker
from distroml.runtime.datasets.tasks.preparing import prepare
from tests.runtime.datasets.formats import test_stored_images as stored_images
from tests.runtime.datasets.samples import FORMATS, number_of, write_dataset
from tests.runtime.datasets.tasks import ranks
from tests.runtime.datasets.tasks.ranks import END, WORDS, Killed, Watched, document, version_of

DOCUMENTS = 120
CODE = "0" * 64
TOKENS: dict[str, Any] = {"tokenizer": "tok.json", "code": CODE, "context": 7}


class Work:
    """A source, and preparations of it in working directories that have a tokenizer."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.target = directory, directory / "out"
        self.source = ranks.write_documents(directory / "source", DOCUMENTS, 6)
        self.before_writing: Callable[[str], object] = lambda name: None
        self.parsing = Parsing(chunk_bytes=256)
        self._numbers = itertools.count()

    def node(self) -> Path:
        return ranks.write_tokenizer(self.directory / f"{next(self._numbers)}/tok.json").parent

    def run(self, nodes: list[Path] | None = None, **how: Any) -> Outcome:
        store, target = LocalStore(self.source), Watched(self.target, self.before_writing)
        index = build_index(store, self.parsing)
        order = preparing(version_of(index, store.url), "new", Preparation(**how), target.url)
        return ranks.run(
            order,
            nodes or [self.node()],
            lambda rank: prepare(rank, order, target, index, DirectSupply(store)),
        )

    def samples(self, outcome: Outcome) -> list[Any]:
        assert outcome.index is not None
        return list(Dataset([Member("new", outcome.index, DirectSupply(LocalStore(self.target)))]))

    def written(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.target.glob("[!.]*")}


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Work:
    monkeypatch.setattr(sys, "path", [*sys.path])
    return Work(tmp_path)


def named(function: Callable[..., Any]) -> str:
    return f"{__name__}:{function.__name__}"


def drops_and_splits(sample: dict[str, Any]) -> Any:
    return [None, sample, [sample, {"n": -sample["n"], "text": np.arange(2)}]][sample["n"] % 3]


def draws(sample: dict[str, Any], seed: int, epoch: int, id: int) -> Iterator[dict[str, Any]]:
    for _ in range(random.randrange(3)):
        yield {"text": f"{sample['text']} w{np.random.randint(50)} w{id % 50}"}


def numbers(sample: dict[str, Any]) -> dict[str, Any]:
    return {"number": number_of(sample)}


def raises(sample: dict[str, Any]) -> dict[str, Any]:
    return {"text": "w1", "ratio": 1 / (sample["n"] - 23)}


def gives_text(sample: dict[str, Any]) -> Any:
    return sample["text"]


def gives_bytes(sample: dict[str, Any]) -> Any:
    return {"raw": b"x"}


def gives_bytes_within(sample: dict[str, Any]) -> Any:
    return {"clips": [None, {"path": "a.wav", "bytes": b"x"}]}


def drops_all(sample: dict[str, Any]) -> None:
    return None


def test_documents_are_joined_by_the_end_token_and_cut_into_samples(work: Work) -> None:
    outcome = work.run(**TOKENS)
    stream = [token for number in range(DOCUMENTS) for token in (*document(number), END)]
    left_over = len(stream) % 8
    got = [sample["tokens"].tolist() for sample in work.samples(outcome)]
    assert got == [stream[at : at + 8] for at in range(0, len(stream) - left_over, 8)]
    assert f"1 lot: {left_over} tokens" in outcome.notes[0]
    assert outcome.index is not None
    assert outcome.index.summary.settings["vocabulary"] == len(WORDS)
    assert outcome.index.digest == build_index(LocalStore(work.target), Parsing()).digest


@pytest.mark.integration
def test_the_bytes_are_the_same_on_other_ranks_after_a_kill_and_beside_leftovers(
    work: Work,
) -> None:
    how = TOKENS | {"transform": named(draws), "lot_bytes": 1000}
    undisturbed, files = work.run(**how), work.written()
    assert len(files) > 5

    def dies(name: str) -> None:
        if name.startswith("part-0003"):
            (work.target / name).write_bytes(b"half")
            (work.target / "part-9999-0000.bin").write_bytes(bytes(160))
            raise Killed

    node, work.target, work.before_writing = work.node(), work.directory / "again", dies
    with pytest.raises(Killed):
        work.run([node], **how)
    touched: list[str] = []
    work.before_writing = touched.append
    again = work.run([node] * 3, **how)
    assert again.index is not None
    assert undisturbed.index is not None
    assert again.index.digest == undisturbed.index.digest
    assert work.written() == files | {"part-9999-0000.bin": bytes(160)}
    assert min(name for name in touched if name.startswith("part")) == "part-0003-0000.bin"


@pytest.mark.integration
def test_a_large_vocabulary_gets_32_bits_and_no_token_is_lost_between_files(tmp_path: Path) -> None:
    words = (*WORDS, *(f"x{number}" for number in range(2**16)))
    path = ranks.write_tokenizer(tmp_path / "tok.json", words)
    packer = TokenPacker(path, Preparation(context=2, eos="w0"), file_bytes=20)
    files = list(packer.files([words[-1]] * 9, Counter()))
    assert [len(data) for data in files] == [24, 24, 24]
    assert np.frombuffer(b"".join(files), "<u4").tolist() == [len(words) - 1, 2] * 9


def test_a_transform_drops_samples_and_makes_several(work: Work) -> None:
    outcome = work.run([work.node(), work.node()], transform=named(drops_and_splits), lot_bytes=900)
    got = work.samples(outcome)
    assert [one["n"] for one in got] == [
        m for n in range(0, 120, 3) for m in (n + 1, n + 2, -n - 2)
    ]
    assert got[2]["text"] == [0, 1]
    assert outcome.notes == ("The transform dropped 40 of 120 samples.",)


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
def test_every_format_is_a_source(format: str, work: Work) -> None:
    work.source = write_dataset(format, work.directory / format)
    outcome = work.run(transform=named(numbers), lot_bytes=512)
    assert [one["number"] for one in work.samples(outcome)] == list(range(64))


def test_a_compressed_file_becomes_plain(work: Work) -> None:
    lines = b"".join(b'{"n":%d}\n' % number for number in range(50))
    work.source = work.directory / "dump.jsonl.gz"
    work.source.write_bytes(gzip.compress(lines))
    work.run()
    assert list(work.written().values()) == [lines]


@pytest.mark.parametrize(
    ("how", "told"),
    [
        (TOKENS | {"field": "body"}, r"#0 .* no field 'body' \(it has: n, text\)"),
        (TOKENS | {"field": "n"}, "has int in 'n', not text"),
        (TOKENS | {"eos": "<end>"}, "no token '<end>'. Give --eos one that it has, such as </s>"),
        (TOKENS | {"context": 5000}, "No sample is left. .* smaller --context"),
        (TOKENS | {"tokenizer": "none.json"}, "The tokenizer cannot be loaded"),
        ({"transform": named(raises)}, r"#23 \(001.jsonl, sample 3\) .* raise ZeroDivisionError"),
        ({"transform": named(gives_text)}, "became str in the transform"),
        ({"transform": named(gives_bytes)}, "has bytes in 'raw'"),
        ({"transform": named(gives_bytes_within)}, "has bytes in 'clips'"),
        ({"transform": named(drops_all)}, "No sample is left. The transform dropped 120 of 120"),
        ({"transform": "nowhere:f"}, "cannot be loaded: ModuleNotFoundError"),
        ({"transform": "os:sep"}, "is not a function"),
    ],
)
def test_what_cannot_be_prepared_is_named(how: dict[str, Any], told: str, work: Work) -> None:
    with pytest.raises(InvalidDataset, match=told):
        work.run(**how)


def test_files_of_another_preparation_or_of_anything_else_are_not_replaced(work: Work) -> None:
    work.run(**TOKENS)
    files = work.written()
    work.run(**TOKENS)
    for target in (work.target, work.source):
        work.target = target
        with pytest.raises(InvalidDataset, match=r"has other files already.* --to"):
            work.run(**TOKENS | {"context": 3})
    work.target = work.directory / "out"
    assert work.written() == files


def test_a_place_that_cannot_be_written_points_to_the_option(work: Work) -> None:
    work.target = work.source / "000.jsonl" / "below"
    with pytest.raises(InvalidDataset, match=r"Cannot write .* with --to"):
        work.run(**TOKENS)


@pytest.mark.parametrize(
    ("how", "field"),
    [
        ({"transform": "a:b", "context": 8}, "context"),
        ({"transform": "clean.py"}, "transform"),
        ({"tokenizer": "tok.json"}, "code"),
        ({"tokenizer": "../tok.json", "code": CODE}, "tokenizer"),
    ],
)
def test_an_order_that_makes_no_sense_is_refused(
    how: dict[str, Any], field: str, work: Work
) -> None:
    source = version_of(build_index(LocalStore(work.source), Parsing()), "file:///data")
    with pytest.raises(InvalidSpec) as refusal:
        preparing(source, "new", Preparation(**how), None)
    assert refusal.value.field == field


@pytest.mark.parametrize(
    ("url", "files", "place"),
    [
        ("file:///data/wiki.v2", 2, "file:///data/wiki.v2/{}"),
        ("file:///data/wiki.jsonl", 1, "file:///data/{}"),
        ("s3://my.bucket?region=r", 1, "s3://my.bucket/{}?region=r"),
    ],
)
def test_the_default_place_is_below_the_source(
    url: str, files: int, place: str, tmp_path: Path
) -> None:
    index = build_index(LocalStore(write_dataset("text", tmp_path, files=files)), Parsing())
    source, how = version_of(index, url), Preparation(**TOKENS)
    below = f".distroml/prepared/new-{key_of(source, how)}"
    assert preparing(source, "new", how, None).url == place.format(below)


def test_files_on_the_disk_of_another_node_are_noticed(tmp_path: Path) -> None:
    (tmp_path / "part-0.bin").touch()
    with pytest.raises(InvalidDataset, match=r"part-1.bin .* node 'a' does not see it"):
        check_shared(tmp_path.as_uri(), ["part-0.bin", "part-1.bin"], "a")


def source_of(work: Work) -> Dataset:
    store = LocalStore(work.source)
    return Dataset([Member("old", build_index(store, work.parsing), DirectSupply(store))])


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
def test_without_a_transform_nothing_changes(format: str, work: Work) -> None:
    work.source = write_dataset(format, work.directory / format)
    outcome, source = work.run([work.node(), work.node()], lot_bytes=2048), source_of(work)
    assert outcome.index is not None
    new = Dataset(
        [Member("new", decode(encode(outcome.index)), DirectSupply(LocalStore(work.target)))]
    )
    assert repr(list(new)) == repr(list(source))
    assert new.classes == source.classes
    assert repr(new.batch([0, 1])) == repr(source.batch([0, 1]))


def test_values_that_strict_json_lacks_stay(work: Work) -> None:
    work.source = work.directory / "odd.jsonl"
    work.source.write_bytes(b'{"a":[NaN,-Infinity,null]}\n{"a":"\\ud800"}\n')
    work.run()
    assert list(work.written().values()) == [work.source.read_bytes()]


SEEN: list[str] = []


def keeps_the_second(sample: dict[str, Any]) -> Any:
    SEEN.append(sample["__key__"])
    return sample if sample["__key__"] == "1" else None


def test_what_a_transform_dropped_while_it_was_tried_is_not_transformed_again(work: Work) -> None:
    work.source = stored_images.write(work.directory / "tar", "webdataset", stored_images.FILES)
    SEEN.clear()
    outcome = work.run(transform=named(keeps_the_second))
    assert [one["__key__"] for one in work.samples(outcome)] == ["1"]
    assert SEEN.count("0") == 1


def paints_some(sample: dict[str, Any]) -> dict[str, Any]:
    if sample["__key__"] == "1":
        sample["png"][0, 0] = 7
    return sample | {"more": {"raw": b"\xff", "row": np.arange(2, dtype=np.int8)}}


def test_images_stay_files_unless_a_transform_changes_them(work: Work) -> None:
    work.source = stored_images.write(work.directory / "tar", "webdataset", stored_images.FILES)
    work.parsing = Parsing(images="stored")
    got = work.samples(work.run(transform=named(paints_some)))
    assert repr(got) == repr([paints_some(one) for one in source_of(work)])
    [data] = work.written().values()
    assert [file in data for file in stored_images.FILES] == [True, False, True, True, True, True]
