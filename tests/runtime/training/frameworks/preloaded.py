"""A process like those of ``tests.warm`` that has also imported a framework, which is most of what a new worker costs."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import TIMEOUT_S, with_extras
from tests.warm import client, process


@contextmanager
def preloaded(module: str, environ: Mapping[str, str]) -> Iterator[str]:
    """Gives its address, once it has imported ``module`` under ``environ``."""
    address = f"distroml-warm-{os.getpid()}-{module.rpartition('.')[2]}"
    program = f"import {module}, {process.__name__}; {process.__name__}.main()"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0{address}")
        listener.listen()
        arguments = [process.WORKERS, str(listener.fileno()), client.PADDING]
        parent = subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env=os.environ | client.ENVIRONMENT[process.WORKERS] | with_extras() | dict(environ),
        )
    with parent, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(f"\0{address}")
        connection.shutdown(socket.SHUT_WR)  # asks for nothing, and is closed after the imports
        connection.recv(1)
        yield address


def run_forked(
    address: str, folder: Path, module: str, *arguments: object, environ: Mapping[str, str] = {}
) -> str:
    """Calls ``main()`` of ``module`` in a fork of that process in ``folder``, and returns what it has printed."""
    command = ["python", "-m", module, *map(str, arguments)]
    with tempfile.NamedTemporaryFile() as output:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(client.ADDRESS, address)
            patch.chdir(folder)
            environ = os.environ | with_extras() | dict(environ)
            forked = client.fork(command, output.fileno(), output.fileno(), environ)
        try:
            forked.wait(TIMEOUT_S)
        finally:
            forked.kill()
        printed = Path(output.name).read_text()
    assert forked.returncode == 0, printed
    return printed
