"""The entry point of one rank of a dataset job, which nodes run as ``python -m distroml.runtime.dataset_jobs``."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from distroml.common.decoders import decode_json
from distroml.errors import DistroMLError
from distroml.model.datasets.task_jobs import ORDER_VARIABLE, REFUSED_EXIT, RESULTS, Order
from distroml.runtime.datasets.cache.client import NodeLink
from distroml.runtime.datasets.reading.waits import with_retries
from distroml.runtime.datasets.tasks.indexing import index
from distroml.runtime.datasets.tasks.prefetch import RetryingStore
from distroml.runtime.datasets.tasks.preparing import prepare
from distroml.runtime.datasets.tasks.rank import Rank
from distroml.runtime.datasets.tasks.verifying import verify


def carry_out(order: Order, rank: Rank, link: NodeLink) -> None:
    """Run this rank's share of an index, verify or prepare task."""
    source, store = order.source, RetryingStore(with_retries(lambda: link.store(order.url)))
    if source is None:
        scans = (
            with_retries(link.previous_scans, what="the previous version")
            if order.previous
            else b""
        )
        index(rank, store, order.parsing, scans)
        return
    contents = with_retries(lambda: link.index(source), what=f"the index of {source.reference}")
    if order.kind == "verify":
        verify(rank, store, contents)
    else:
        prepare(rank, order, store, contents, link.supply(source))


def main() -> int:
    link = NodeLink.of_environment()
    if link is None or ORDER_VARIABLE not in os.environ:
        return _refuse(
            "Nodes start this program for 'distroml dataset add', 'verify' and 'prepare'."
        )
    order = decode_json(os.environ[ORDER_VARIABLE], type=Order)
    number, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    try:
        carry_out(order, Rank(number, world_size, Path(RESULTS).absolute()), link)
    except DistroMLError as error:
        return _refuse(error.detail)
    return 0


def _refuse(why: str) -> int:
    """Report a permanent failure and return the exit code for it.

    The message also goes to torchrun's error file, which carries more of it into the job's incident than stderr does.
    """
    if path := os.environ.get("TORCHELASTIC_ERROR_FILE"):
        Path(path).write_text(json.dumps({"message": {"message": why}}))
    print(why, file=sys.stderr)
    return REFUSED_EXIT


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    os._exit(code)  # threads that read ahead may still be waiting for the store
