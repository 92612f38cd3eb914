"""``python -m bench.data.probe ORDER``: one thing that a side does, in a process of its own.

The order is JSON: the name of a function here, its arguments, and the file that gets its result.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from collections.abc import Callable, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from bench.data.loaders import CONVERTERS, OURS, PEERS, Loader, imported
from bench.data.samples import TEXT_CHARACTERS, Corpus, groups_per_batch


class Reading(NamedTuple):
    """What reading took, from the first call of a library that has been imported."""

    wall_s: float
    cpu_s: float
    """Of all threads and children of the process, and of the node if one serves it."""
    samples: int
    groups_per_batch: float


def read(
    side: str, place: str, cache: str, *, from_bucket: bool, samples: int | None, node: int | None
) -> Reading:
    """Read an epoch of so many ``samples``, or without them the first batch.

    Args:
        node: the process id of the node that serves this side.

    Raises:
        ValueError: the side did not give what the files hold.
    """
    loader = (OURS | PEERS)[side]
    import_for(loader, from_bucket)
    cpu_s = _clock(node)
    (id_field, text_field), ids, characters = loader.fields, [], 0
    began_s, began_cpu_s = time.perf_counter(), cpu_s()
    batches = iter(loader.batches(place, Path(cache)))
    for batch in islice(batches, None if samples else 1):
        ids.append(batch[id_field])
        characters += sum(map(len, batch[text_field]))
    wall_s, used_s = time.perf_counter() - began_s, cpu_s() - began_cpu_s
    numbers = [[int(number) for number in one] for one in ids]
    check(side, numbers, characters, samples)
    return Reading(wall_s, used_s, sum(map(len, numbers)), groups_per_batch(numbers))


def check(
    side: str, batches: Sequence[Sequence[int]], characters: int, samples: int | None
) -> None:
    """Raises ValueError unless each sample came with its text, and in an epoch of so many ``samples`` each once."""
    ids = sorted(chain.from_iterable(batches))
    if not ids or characters != len(ids) * TEXT_CHARACTERS:
        raise ValueError(f"{side} gave {len(ids)} samples with {characters} characters of text")
    if samples is not None and ids != list(range(samples)):
        raise ValueError(f"{side} gave {len(ids)} samples, {len(set(ids))} distinct, of {samples}")


def convert(kind: str, corpus: Sequence[int], directory: str) -> None:
    """Write the samples in a peer's own format."""
    CONVERTERS[kind](Corpus(*corpus), Path(directory))


def versions() -> dict[str, str]:
    """Of the library of each peer that can be imported here."""
    found = {}
    for side, loader in PEERS.items():
        try:
            import_for(loader, from_bucket=True)
        except ImportError as error:
            print(f"{side}: {error}", file=sys.stderr)
        else:
            found[side] = imported(loader.modules[0]).__version__
    return found


def import_for(loader: Loader, from_bucket: bool) -> None:
    """What a side needs before its time runs."""
    imported("torch").set_num_threads(1)
    for name in loader.modules + (loader.bucket_modules if from_bucket else ()):
        imported(name)


def _clock(node: int | None) -> Callable[[], float]:
    def own_s() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime

    if node is None:
        return own_s
    from bench.processes import (
        exact_cpu_s,
    )  # which the peers' environment need not be able to import

    return lambda: own_s() + exact_cpu_s(node)


def serve(*functions: Callable[..., Any]) -> None:
    """The process: carries out its order with one of these."""
    name, arguments, result = json.loads(sys.argv[1])
    (function,) = (one for one in functions if one.__name__ == name)
    Path(result).write_text(json.dumps(function(**arguments)))
    if str(arguments.get("side")).startswith("litdata"):
        os._exit(0)  # it may crash at its end while it still downloads


if __name__ == "__main__":
    serve(read, convert, versions)
