from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.checked import (
    assert_a_slow_host_is_found,
    assert_errors_are_found,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.usefixtures("keras_imported")
def test_errors_are_found_and_change_no_bit() -> None:
    assert_errors_are_found("tensorflow", "keras_adapters:Noisy", Path(__file__).parent)


@pytest.mark.usefixtures("keras_imported")
def test_a_slow_host_is_found_with_a_dataset_of_single_samples() -> None:
    assert_a_slow_host_is_found("tensorflow", "keras_adapters:SingleSamples", Path(__file__).parent)
