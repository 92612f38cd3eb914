"""Loaders that read one shuffled epoch in a single process, each following its library's documentation."""

from __future__ import annotations

import json
import mmap
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib import import_module
from itertools import accumulate, pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from bench.data.samples import Corpus, Sample

BATCH, SEED = 256, 1
WEBDATASET = "WebDataset"
SMALL_LITDATA = "litdata, 1 MB chunks"
SHUFFLE_BUFFER = 10_000
"""The shuffle buffer for Hugging Face streaming and WebDataset, as in the former's guide. Its default is 1,000."""

Batches = Iterable[Mapping[str, Any]]


class Loader(NamedTuple):
    """A data loading library under test: its imports, file format and batch iterator."""

    modules: tuple[str, ...]
    """The modules needed to read from disk. Like torch, they are imported before timing starts."""
    bucket_modules: tuple[str, ...]
    """The additional modules needed to read from S3."""
    files: str
    """The format that it reads: one of ``samples.KINDS`` or of ``CONVERTERS``."""
    batches: Callable[[str, Path], Batches]
    """A function that returns the batches, given a path, URL or registered name, and an empty cache directory."""
    fields: tuple[str, str] = ("id", "text")


def imported(name: str) -> ModuleType:
    """Import a library under test, with stubs for the unused parts of mosaicml-streaming."""
    if name == "streaming":
        # Its ready-made datasets need torchvision, of which PyPI has no build for a torch without CUDA.
        for unused in ("streaming.multimodal", "streaming.text", "streaming.vision"):
            sys.modules.setdefault(unused, ModuleType(unused))
    return import_module(name)


def _ours(place: str, cache: Path) -> Batches:
    batches: Batches = imported("distroml").dataset(place).batches(BATCH, rank=0, world_size=1)
    return batches


def _litdata(place: str, cache: Path) -> Batches:
    litdata = imported("litdata")
    # It has no setting for a server without TLS, such as moto.
    imported("litdata.streaming.downloader")._OBSTORE_CLIENT_OPTIONS["allow_http"] = True
    dataset = litdata.StreamingDataset(place, shuffle=True, seed=SEED, cache_dir=str(cache))
    batches: Batches = litdata.StreamingDataLoader(dataset, batch_size=BATCH)
    return batches


def _hugging_face_streaming(builder: str, place: str, cache: Path) -> Batches:
    options = {"endpoint_url": os.environ["AWS_ENDPOINT_URL"]} if _in_bucket(place) else None
    dataset = imported("datasets").load_dataset(
        builder,
        data_files=f"{place}/*",
        split="train",
        streaming=True,
        cache_dir=str(cache),
        storage_options=options,
    )
    batches: Batches = dataset.shuffle(seed=SEED, buffer_size=SHUFFLE_BUFFER).iter(BATCH)
    return batches


def _hugging_face_mapped(place: str, cache: Path) -> Batches:
    dataset = imported("datasets").load_from_disk(place)
    batches: Batches = dataset.shuffle(seed=SEED, keep_in_memory=True).iter(BATCH)
    return batches


def _mosaic(place: str, cache: Path) -> Batches:
    streaming = imported("streaming")
    places = {"remote": place, "local": str(cache)} if _in_bucket(place) else {"local": place}
    dataset = streaming.StreamingDataset(
        **places, shuffle=True, shuffle_seed=SEED, batch_size=BATCH
    )
    batches: Batches = streaming.StreamingDataLoader(dataset, batch_size=BATCH)
    return batches


def _webdataset(place: str, cache: Path) -> Batches:
    shards = sorted(map(str, Path(place).iterdir()))
    dataset = imported("webdataset").WebDataset(shards, shardshuffle=len(shards), seed=SEED)
    batches: Batches = dataset.shuffle(SHUFFLE_BUFFER).decode().batched(BATCH)
    return batches


class _Lines:
    """A typical hand-written dataset: memory-mapped JSON Lines files with an index of line offsets."""

    def __init__(self, directory: Path) -> None:
        self._lines: list[tuple[mmap.mmap, int, int]] = []
        for path in sorted(directory.iterdir()):
            with path.open("rb") as file:
                mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
                borders = pairwise(accumulate(map(len, file), initial=0))
                self._lines += [(mapped, begin, end) for begin, end in borders]

    def __len__(self) -> int:
        return len(self._lines)

    def __getitem__(self, number: int) -> Sample:
        mapped, begin, end = self._lines[number]
        sample: Sample = json.loads(mapped[begin:end])
        return sample


def _data_loader(place: str, cache: Path) -> Batches:
    loader = imported("torch.utils.data").DataLoader
    batches: Batches = loader(_Lines(Path(place)), batch_size=BATCH, shuffle=True)
    return batches


def _in_bucket(place: str) -> bool:
    return place.startswith("s3://")


# Use the module's former name, which also exists in the earlier versions that `bench compare` runs.
_OURS = ("distroml.external.datasets", "aiohttp")
_FORMATS = "distroml.runtime.datasets.formats"
_OUR_S3 = ("aiobotocore.session", "distroml.runtime.datasets.stores.s3.store")
_LITDATA_S3 = ("boto3", "obstore")
OURS = {
    "jsonl": Loader((*_OURS, f"{_FORMATS}.jsonl"), _OUR_S3, "jsonl", _ours),
    "parquet": Loader(
        (*_OURS, f"{_FORMATS}.parquet", "pyarrow.parquet"), _OUR_S3, "parquet", _ours
    ),
    "tar": Loader((*_OURS, f"{_FORMATS}.webdataset"), _OUR_S3, "tar", _ours, ("cls", "txt")),
}
PEERS = {
    "litdata": Loader(("litdata",), _LITDATA_S3, "litdata", _litdata),
    SMALL_LITDATA: Loader(("litdata",), _LITDATA_S3, "litdata-small", _litdata),
    "HF streaming jsonl": Loader(
        ("datasets",), ("s3fs",), "jsonl", partial(_hugging_face_streaming, "json")
    ),
    "HF streaming parquet": Loader(
        ("datasets",), ("s3fs",), "parquet", partial(_hugging_face_streaming, "parquet")
    ),
    "HF mapped Arrow": Loader(("datasets",), (), "arrow", _hugging_face_mapped),
    "mosaicml-streaming": Loader(("streaming",), ("boto3",), "mds", _mosaic),
    WEBDATASET: Loader(("webdataset",), (), "tar", _webdataset, ("cls", "txt")),
    "DataLoader": Loader(("torch",), (), "jsonl", _data_loader),
}
"""The baseline loaders. A loader without ``bucket_modules`` reads only from disk."""


def _to_litdata(chunk_bytes: str, corpus: Corpus, directory: Path) -> None:
    imported("litdata").optimize(
        fn=partial(Corpus.of_file, corpus),  # it takes no bound method for a generator
        inputs=list(range(corpus.files)),
        output_dir=str(directory),
        chunk_bytes=chunk_bytes,
        num_workers=1,
        keep_data_ordered=True,
        start_method="fork",
    )


def _to_arrow(corpus: Corpus, directory: Path) -> None:
    imported("datasets").Dataset.from_list(list(_all(corpus))).save_to_disk(str(directory))


def _to_mds(corpus: Corpus, directory: Path) -> None:
    columns = {"id": "int", "text": "str"}
    with imported("streaming").MDSWriter(out=str(directory), columns=columns) as writer:
        for sample in _all(corpus):
            writer.write(sample)


def _all(corpus: Corpus) -> Iterable[Sample]:
    return (sample for file in range(corpus.files) for sample in corpus.of_file(file))


CONVERTERS: dict[str, Callable[[Corpus, Path], None]] = {
    "litdata": partial(_to_litdata, "64MB"),
    "litdata-small": partial(_to_litdata, "1MB"),
    "arrow": _to_arrow,
    "mds": _to_mds,
}
"""Writers of the baselines' own formats. litdata recommends 64 MB chunks, and the small ones match DistroML's."""
