"""DDP's sums need no other thread, unless something may wait for them before the backward pass has ended."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.integration
def test_only_futures_that_are_needed_early_go_through_a_thread():
    command = [sys.executable, Path(__file__).with_name("reducers.py")]
    hops = json.loads(subprocess.check_output(command, timeout=200))
    assert [name for name, count in hops.items() if count] == ["static", "hooked"]
    assert hops["static"] < hops["hooked"], "a static graph sums late only in its first step"
