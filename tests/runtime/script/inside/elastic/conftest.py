"""Jobs of real scripts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache
from typing import Any

import pytest

from tests.runtime.script.inside.elastic.ranks import Ranks

Start = Callable[..., Ranks]
Undisturbed = Callable[..., list[Any]]


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    with ExitStack() as jobs:
        yield lambda *job, **fields: jobs.enter_context(
            closing(Ranks(tmp_path_factory.mktemp("job"), *job, **fields))
        )


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Undisturbed:
    @cache
    def results(size: int, *script: str) -> list[Any]:
        with closing(Ranks(tmp_path_factory.mktemp("job"), size, *script)) as job:
            return job.finish()

    return results
