"""The stand-in computes as the host does, and refuses what a GPU refuses. Otherwise tests on it would prove nothing."""

from __future__ import annotations

import pytest

from tests import standin
from tests.standin.running import run_on

pytestmark = pytest.mark.integration


def test_stand_in_device_trains_like_the_host_and_is_as_strict_as_a_gpu(tmp_path) -> None:
    assert run_on(standin.Host(tmp_path, 3), "tests.standin.habits") == "all hold\n"


def test_a_program_that_fails_on_it_fails_its_test(tmp_path) -> None:
    with pytest.raises(AssertionError, match="No GPUs are available"):
        run_on(standin.Host(tmp_path, 0), "tests.standin.habits")
