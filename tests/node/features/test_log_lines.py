"""What users' code said is repeated in a node's log, and does nothing there."""

from __future__ import annotations

import logging
import sys

from distroml.node.features.log_lines import LogFormatter


def test_errors_of_users_stay_within_their_line() -> None:
    try:
        raise ValueError("one \x1b[2J\ntwo")
    except ValueError as error:
        record = logging.LogRecord("n", 20, "", 1, "job-1: %s", (error,), sys.exc_info())
    message, *traceback = LogFormatter("a").format(record).split("\n")
    usual = logging.Formatter("%(asctime)s %(levelname)-7s a %(name)s:").format(record)
    assert message == usual.partition("\n")[0] + " job-1: one \ufffd[2J two"
    assert traceback[0].startswith("Traceback")
    assert traceback[-2:] == ["ValueError: one \ufffd[2J", "two"]
