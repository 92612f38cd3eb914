"""Starts scripts and their standby processes as a worker does, in a folder of their own."""

import os
import sys
import textwrap
import time

from distroml.runtime.script.inside.injected.line import IMPORTS
from distroml.runtime.script.worker.processes.program import Launch, Program

LATE = {"MASTER_ADDR": "somewhere", "MASTER_PORT": "7"}
WAIT_S = 240
"""The guard doubles the time of imports, and those of all frameworks take long on a busy machine."""


def until(condition, what):
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"waited in vain until {what}"
        time.sleep(0.01)


class Scene:
    """A folder with a script, and a place for installed packages."""

    def __init__(self, root):
        self.root, self.folder, self.site = root, root / "files", root / "site-packages"
        self.folder.mkdir()
        self.site.mkdir()
        self.programs, self.variables = [], {}

    def program(self, source, command=(sys.executable, "train.py"), late_words=False):
        (self.folder / "train.py").write_text(textwrap.dedent(source))
        variables = {**os.environ, "PYTHONPATH": str(self.site), "PYTHONUNBUFFERED": "1"}
        variables |= self.variables
        program = Program(
            Launch(list(command), variables, self.folder, late_words), self.root / "programs"
        )
        self.programs.append(program)
        return program

    def run(self, program, words=()):
        program.start(2, LATE, words)
        until(lambda: program.exit_code() is not None, "the script ends")
        program.listen()
        return program

    def close(self):
        for program in self.programs:
            program.discard()

    def standing_by(self, source, *, after="", code=(), **launch):
        before = self.run(self.program(after))
        program = self.program(source, **launch)
        program.stand_by(before.file(IMPORTS), ["train.py", *code])

        def rests():
            program.listen()
            return program.waits_before or program.held or program.exit_code() is not None

        until(rests, "the standby process waits")
        assert program.waits_before, (program.held, program.file("output").read_text())
        return program


def python_without_ptrace(folder):
    """Return a command that runs Python under a seccomp filter, with which a container runtime forbids ptrace."""
    (path := folder / "python").write_text(
        f"#!{sys.executable} -IS" + _WITHOUT_PTRACE.format(python=sys.executable)
    )
    path.chmod(0o755)
    return str(path)


_WITHOUT_PTRACE = """
import ctypes, errno, os, struct, sys
ptrace = dict(x86_64=101, aarch64=117)[os.uname().machine]
load_number, skip_unless, answer = 0x20, 0x15, 0x06
rules = [(load_number, 0, 0, 0), (skip_unless, 0, 1, ptrace), (answer, 0, 0, 0x50000 | errno.EPERM), (answer, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl, zero = ctypes.CDLL(None).prctl, ctypes.c_long(0)
assert prctl(38, ctypes.c_long(1), zero, zero, zero) == 0
assert prctl(22, ctypes.c_long(2), struct.pack("HP", len(rules), ctypes.addressof(code))) == 0
os.execv({python!r}, [{python!r}, *sys.argv[1:]])
"""
