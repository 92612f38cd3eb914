"""Verdicts on crashes in native code."""

import pytest

from distroml.model.jobs.evidence.ends import Raised
from tests.runtime.inspection.verdicts.ends.incidents import raised, verdict

DUMP = '  File "data.py", line 9 in read\n  File "train.py", line 3 in <module>\n'


@pytest.mark.parametrize("exit_code", [-11, 139])
def test_a_crash_names_the_python_line(exit_code):
    assert verdict(exit_code, crash=DUMP).summary == (
        "rank 1 on host b crashed in native code with SIGSEGV (segmentation fault) at data.py:9"
    )


def test_an_adapters_crash_is_read_from_its_log():
    log = f'Current thread 0x1 (most recent call first):\n{DUMP}\nThread 0x2\n  File "b.py", line 1 in f'
    found = verdict(-11, cause={"last_lines": tuple(log.splitlines())})
    assert found.evidence == ("  train.py:3 in <module>", "  data.py:9 in read")


def test_a_loader_workers_crash_is_not_taken_for_the_exception_that_reports_it():
    error = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Segmentation fault. "
    summary = verdict(1, raised(error), crash=DUMP).summary
    assert summary.startswith("a DataLoader worker of rank 1 on host b crashed")
    assert summary.endswith("at data.py:9")


def test_an_abort_at_the_exit_after_an_exception_is_that_exception():
    error = raised("ValueError: bad shape")
    assert verdict(-6, error).kind == "exception"
    assert verdict(-6, error, raised=Raised(at=0, traceback=error), crash=DUMP).kind == "exception"
    assert verdict(-6, raised("KeyError: handled long ago"), crash=DUMP).kind == "crash"
    handled = raised("KeyError: handled long ago")
    assert verdict(-6, handled, last_words=("double free or corruption",)).kind == "crash"
