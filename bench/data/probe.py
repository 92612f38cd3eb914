"""``python -m bench.data.probe ORDER``: run one operation of a data loader in a separate process.

ORDER is a JSON list of a function name from this module, its arguments, and the path of the result file.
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
    """The cost and shuffle quality of one read, excluding imports."""

    wall_s: float
    cpu_s: float
    """The CPU time of all threads and children of the process, plus that of the node if one serves it."""
    samples: int
    groups_per_batch: float


def read(
    side: str, place: str, cache: str, *, from_bucket: bool, samples: int | None, node: int | None
) -> Reading:
    """Time reading an epoch of ``samples`` samples, or only the first batch if ``samples`` is None.

    Args:
        node: the pid of the node that serves this loader, if any.

    Raises:
        ValueError: the loader's output does not match the files.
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
    numbers = [[int(number) for number in batch_ids] for batch_ids in ids]
    check(side, numbers, characters, samples)
    return Reading(wall_s, used_s, sum(map(len, numbers)), groups_per_batch(numbers))


def check(
    side: str, batches: Sequence[Sequence[int]], characters: int, samples: int | None
) -> None:
    """Raise ``ValueError`` unless the texts have the right length and a full epoch has each sample exactly once."""
    ids = sorted(chain.from_iterable(batches))
    if not ids or characters != len(ids) * TEXT_CHARACTERS:
        raise ValueError(f"{side} gave {len(ids)} samples with {characters} characters of text")
    if samples is not None and ids != list(range(samples)):
        raise ValueError(f"{side} gave {len(ids)} samples, {len(set(ids))} distinct, of {samples}")


def convert(kind: str, corpus: Sequence[int], directory: str) -> None:
    """Write the samples in a baseline's own format."""
    CONVERTERS[kind](Corpus(*corpus), Path(directory))


def versions() -> dict[str, str]:
    """Return the library version of each baseline that can be imported."""
    installed = {}
    for side, loader in PEERS.items():
        try:
            import_for(loader, from_bucket=True)
        except ImportError as error:
            print(f"{side}: {error}", file=sys.stderr)
        else:
            installed[side] = imported(loader.modules[0]).__version__
    return installed


def import_for(loader: Loader, from_bucket: bool) -> None:
    """Import everything that a loader needs, before timing starts."""
    imported("torch").set_num_threads(1)
    for name in loader.modules + (loader.bucket_modules if from_bucket else ()):
        imported(name)


def _clock(node: int | None) -> Callable[[], float]:
    def own_s() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime

    if node is None:
        return own_s
    # Imported lazily, since it may fail in the baselines' environment.
    from bench.processes import exact_cpu_s

    return lambda: own_s() + exact_cpu_s(node)


def serve(*functions: Callable[..., Any]) -> None:
    """Call the function named on the command line and write its result as JSON."""
    name, arguments, result = json.loads(sys.argv[1])
    (function,) = (candidate for candidate in functions if candidate.__name__ == name)
    Path(result).write_text(json.dumps(function(**arguments)))
    if str(arguments.get("side")).startswith("litdata"):
        os._exit(0)  # litdata may crash at exit while it is still downloading


if __name__ == "__main__":
    serve(read, convert, versions)
