from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import TIMEOUT_S, with_extras
from tests.warm import client, process


@pytest.fixture(scope="package")
def warm_address() -> Iterator[str]:
    """Of a process like those of ``tests.warm`` that has also imported Keras, which takes each new worker ten seconds."""
    address = f"distroml-warm-{os.getpid()}-keras"
    program = f"import keras, {process.__name__}; {process.__name__}.main()"
    environ = client.ENVIRONMENT[process.WORKERS] | with_extras() | {"KERAS_BACKEND": "tensorflow"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0{address}")
        listener.listen()
        parent = subprocess.Popen(
            [
                sys.executable,
                "-c",
                program,
                process.WORKERS,
                str(listener.fileno()),
                client.PADDING,
            ],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env=os.environ | environ,
        )
    with parent, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(f"\0{address}")
        connection.shutdown(socket.SHUT_WR)  # asks for nothing, and is closed after the imports
        connection.recv(1)
        yield address


@pytest.fixture
def keras_imported(warm_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Agents and clusters that are made from now on fork their workers from that process."""
    monkeypatch.setenv(client.ADDRESS, warm_address)


@pytest.fixture(scope="package")
def run_with_keras(
    warm_address: str, tmp_path_factory: pytest.TempPathFactory
) -> Callable[..., str]:
    """Calls ``main()`` of a module of this folder in a fork of that process, and returns what it has printed."""

    def run(module: str, *arguments: object, environ: Mapping[str, str] = {}) -> str:
        log = tmp_path_factory.mktemp(module) / "output"
        command = ["python", "-m", module, *map(str, arguments)]
        with log.open("w") as output, pytest.MonkeyPatch.context() as patch:
            patch.setenv(client.ADDRESS, warm_address)
            patch.chdir(Path(__file__).parent)
            environ = os.environ | with_extras() | dict(environ)
            forked = client.fork(command, output.fileno(), output.fileno(), environ)
        try:
            forked.wait(TIMEOUT_S)
        finally:
            forked.kill()
        assert forked.returncode == 0, log.read_text()
        return log.read_text()

    return run
