"""A type can be decoded while another thread decodes it for the first time. Each trial has a process, which may crash."""

from __future__ import annotations

import subprocess
import sys

import pytest

from distroml.common import decoders

TRIAL = """
import os, sys, threading
import msgspec
from distroml.common import decoders

WAYS = {
    "convert": lambda kind: decoders.convert(VALUE, kind),
    "decode_json": lambda kind: decoders.decode_json(msgspec.json.encode(VALUE), type=kind),
    "decode_msgpack": lambda kind: decoders.decode_msgpack(msgspec.msgpack.encode(VALUE), type=kind),
    "JsonDecoder": lambda kind: decoders.JsonDecoder(kind).decode(msgspec.json.encode(VALUE)),
    "MsgpackDecoder": lambda kind: decoders.MsgpackDecoder(kind).decode(msgspec.msgpack.encode(VALUE)),
}
VALUE, HELD_S = [{"inner": {"number": 1}}], 0.2
decode, is_amid, is_done = WAYS[sys.argv[1]], threading.Event(), threading.Event()

def held():
    is_amid.set()
    is_done.wait(HELD_S)  # in vain, since the other thread waits for this one
    return int

class Inner(msgspec.Struct):
    number: "held()"

class Outer(msgspec.Struct):
    inner: Inner

first = threading.Thread(target=decode, args=[list[Outer]])
first.start()
is_amid.wait()
if sys.argv[2] == "child" and (child := os.fork()):
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
print(decode(tuple[Outer, ...]))
is_done.set()
"""


@pytest.mark.parametrize(
    ("way", "second"), [*((way, "thread") for way in decoders.__all__), ("convert", "child")]
)
def test_a_type_is_decoded_amid_its_first_decoding(way: str, second: str) -> None:
    command = [sys.executable, "-c", TRIAL, way, second]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "(Outer(inner=Inner(number=1)),)\n"), done.stderr
