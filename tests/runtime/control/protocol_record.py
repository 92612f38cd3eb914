"""What workers say, as it was when ``WORKER_PROTOCOL`` was last looked at: ``python -m tests.runtime.control.protocol_record``.

Messages between agent, forkserver and worker are recorded with their fields. What ranks send each other is packed by hand, so
the files that do it are recorded with a hash of their code, without comments and layout.
"""

from __future__ import annotations

import enum
import hashlib
import io
import json
import tokenize
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from distroml.runtime.control import messages
from distroml.runtime.control.forkserver_messages import FromForkserver, Spawn
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.spec import JobSpec

RECORD = Path(__file__).parent / "protocol.json"
_PACKAGE = Path(messages.__file__).parents[2]
BETWEEN_RANKS = (
    "model/layout/placement.py",
    "model/layout/recovery_plan.py",
    "model/layout/versions.py",
    "runtime/script/inside/elastic/recovery/status.py",
    "runtime/training/gradients/host_sum.py",
    "runtime/training/gradients/layout.py",
    "runtime/training/communication/backends/same_host.py",
    "runtime/training/communication/logical_shards.py",
    "runtime/training/health/holders/exchange.py",
    "runtime/training/recovery/device_transfer.py",
    "runtime/training/recovery/rounds.py",
    "runtime/training/recovery/state_transfer.py",
    "runtime/training/recovery/striped_transfer.py",
    "runtime/training/recovery/transfer.py",
    "runtime/training/recovery/variables.py",
    "runtime/training/strategies/sharding/transport.py",
    "runtime/training/step/notes.py",
    "runtime/worker/sharded_recovery.py",
    "runtime/worker/recovery.py",
    "runtime/training/recovery/resume/rank_status.py",
)
_LAYOUT = {
    tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT, tokenize.ENCODING,
}  # fmt: skip
_BEGINS = {tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT, tokenize.ENCODING}
"""After these a statement begins; one that begins with a text is a docstring."""


def present() -> dict[str, Any]:
    """What is to be recorded now."""
    wires = (messages.FromWorker, messages.ToWorker, Spawn, FromForkserver)
    kinds = {kind.__name__: kind for wire in wires for kind in _kinds_in(wire, set())}
    return {
        "protocol": WORKER_PROTOCOL,
        "messages": {name: _told(kind) for name, kind in sorted(kinds.items())},
        "between_ranks": {
            name: code_sha256((_PACKAGE / name).read_text()) for name in BETWEEN_RANKS
        },
    }


def changed(before: dict[str, Any], now: dict[str, Any]) -> list[str]:
    """The messages and files that are not as they were."""
    return sorted(
        name
        for part in ("messages", "between_ranks")
        for name in before[part].keys() | now[part].keys()
        if before[part].get(name) != now[part].get(name)
    )


def code_sha256(source: str) -> str:
    """Return the SHA-256 of Python source, ignoring comments, docstrings and line breaks."""
    digest, before = hashlib.sha256(), tokenize.ENCODING
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        is_docstring = token.type == tokenize.STRING and before in _BEGINS
        if token.type not in _LAYOUT and not is_docstring:
            digest.update(token.string.encode())
        if token.type not in (tokenize.COMMENT, tokenize.NL):
            before = token.type
    return digest.hexdigest()[:16]


def _kinds_in(annotation: Any, seen: set[type]) -> Iterator[type]:
    """The structs and enumerations in a type. A specification is left out: each version reads those of older ones."""
    if isinstance(annotation, type) and annotation not in (JobSpec, *seen):
        if issubclass(annotation, msgspec.Struct):
            seen.add(annotation)
            yield annotation
            for one in msgspec.structs.fields(annotation):
                yield from _kinds_in(one.type, seen)
        elif issubclass(annotation, enum.Enum):
            seen.add(annotation)
            yield annotation
    for part in typing.get_args(annotation):
        yield from _kinds_in(part, seen)


def _told(kind: type) -> Any:
    if issubclass(kind, enum.Enum):
        return [member.value for member in kind]
    return {name: str(annotation) for name, annotation in kind.__annotations__.items()}


if __name__ == "__main__":
    RECORD.write_text(json.dumps(present(), indent=1) + "\n")
