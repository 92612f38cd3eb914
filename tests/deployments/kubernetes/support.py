"""Processes, requests and waits for these tests."""

import contextlib
import http.client
import json
import subprocess
import time

from distroml.errors import Unavailable

WAIT_S = 180


def until(ask, what):
    """The first true answer. A server that is not up and a field that is not there count as false."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        try:
            if answer := ask():
                return answer
        except (OSError, KeyError, Unavailable) as error:
            answer = error
        time.sleep(0.1)
    raise TimeoutError(f"waited {WAIT_S} s for {what}; last answer: {answer!r}")


@contextlib.contextmanager
def started(*command, **options):
    """A process that is killed at the end. Pytest shows its output if a test fails."""
    with subprocess.Popen([str(word) for word in command], **options) as process:
        try:
            yield process
        finally:
            process.kill()


def request(port, tls, token, method, path, body=None, **headers):
    """Status and document of a request to a port of loopback."""
    if tls:
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=WAIT_S, context=tls)
    else:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    headers["Content-Type"] = f"application/{'merge-patch+' if method == 'PATCH' else ''}json"
    if token:
        headers["Authorization"] = f"Bearer {token}"
    with contextlib.closing(connection):
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        is_json = "json" in response.headers.get("Content-Type", "")
        return response.status, json.load(response) if is_json else {}
