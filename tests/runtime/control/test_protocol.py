"""The version of what workers say is raised when that first changes after a release."""

from __future__ import annotations

import json

from tests.compat.releases import LAST
from tests.runtime.control.protocol_record import RECORD, changed, code_sha256, present


def test_the_version_of_workers_was_thought_of_when_what_they_say_changed() -> None:
    before, now = json.loads(RECORD.read_text()), present()
    advice = (
        "Leave WORKER_PROTOCOL as it is: it has been raised since the last release."
        if now["protocol"] > LAST.worker_protocol
        else "If a worker of the last release would misread it, or train to other bits, raise WORKER_PROTOCOL in "
        "distroml/runtime/control/protocol.py by one."
    )
    assert now == before, (
        f"what workers say has changed: {', '.join(changed(before, now)) or 'the version alone'}. {advice} "
        "Then run: python -m tests.runtime.control.protocol_record"
    )


def test_a_comment_is_no_change_of_code() -> None:
    code = 'def f(a: int) -> str:\n    """Says a."""\n    return "a"  # why\n'
    assert code_sha256(code) == code_sha256('def f(\n    a: int\n) -> str:\n    return "a"\n')
    assert code_sha256(code) != code_sha256(code.replace('return "a"', 'return "b"'))
