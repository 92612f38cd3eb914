"""What a job's process writes of its stacks, and what nodes ask each other about ranks."""

from __future__ import annotations

from typing import Final

import msgspec

from distroml.errors import UNDECODABLE
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.runtime.inspection import wire
from distroml.runtime.inspection.dumps import fitted, merged, parsed
from tests.fuzz.target import Target, caught

_LIMIT_BYTES: Final = 256
_DUMP: Final = (
    b"Current thread 0x7f [loader] (most recent call first):\n"
    b'  File "/work/t\\xfc\\u4e2d.py", line 3 in get\n  File ???, line ??? in f\n  ...\n'
)


def stack_dump(data: bytes) -> None:
    """Whatever it says can be sent on, and fits its limit."""
    text = data.decode(errors="replace")
    for forced in (False, True):
        found = parsed(text, 0, folders=["/work"], in_child=False, forced=forced)
        cut = fitted(merged([Stacks(stacks=tuple(found))]), _LIMIT_BYTES)
        assert len(msgspec.msgpack.encode(cut)) <= _LIMIT_BYTES


def inspection_message(data: bytes) -> None:
    envelope = caught(msgspec.msgpack.Decoder(wire.Envelope).decode, data, UNDECODABLE)
    if isinstance(envelope, wire.Envelope) and isinstance(envelope.message, wire.WriteInput):
        assert envelope.message.offset >= 0


def _messages() -> list[bytes]:
    name = wire.ExecName("job", "caller", "token")
    made = (wire.WriteInput(name, 0, b"data", False), wire.Taken(Stacks()))
    return [msgspec.msgpack.encode(wire.Envelope("a", "b", 1, one)) for one in made]


TARGETS: Final = (
    Target("stack_dump", stack_dump, lambda: [_DUMP, _DUMP * 3], 1),
    Target("inspection_message", inspection_message, _messages, 1),
)
