"""Runs the ``on_host`` program on remote hosts.

It uses the system's ssh, so the user's aliases, keys, jump hosts and known hosts apply.
"""

from __future__ import annotations

import inspect
import json
import shlex
import subprocess
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

import msgspec

from distroml.deploy.ssh import on_host
from distroml.deploy.ssh.hosts_file import Host
from distroml.deploy.ssh.on_host import HostError
from distroml.deploy.ssh.plan import Cluster
from distroml.errors import ConfigError

_T = TypeVar("_T")

HOSTS_AT_ONCE: Final = 8
"""The limit on concurrent ssh connections. By default, sshd drops logins once ten are pending."""
CALL_TIMEOUT_S: Final = 300
_SSH_FAILED: Final = 255
_OPTIONS: Final = (
    "BatchMode=yes",  # also refuses a host key that ssh would ask about
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "RequestTTY=no",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",  # jobs run as this user
    "ForwardX11=no",
)
_LOADER: Final = "import json, sys; exec(json.loads(sys.stdin.buffer.readline()))"
_ADVICE: Final = {
    "IDENTIFICATION HAS CHANGED": "Its host key has changed. Find out why before you trust it; '{ssh}' shows details.",
    "Host key verification failed": "Run '{ssh}' once, and check its fingerprint.",
    "Permission denied": "'{ssh}' must work without a password: see ssh-copy-id and ssh-add.",
    "Could not resolve": "Check its name in the hosts file.",
}


def address_of(cluster: Cluster, host: Host) -> str:
    """Resolve a host's ssh alias to its real host name, without connecting."""
    result = _run(_command(cluster, host, "-G"), b"", CALL_TIMEOUT_S)
    for line in result.stdout.decode(errors="replace").splitlines():
        if line.startswith("hostname "):
            return line.removeprefix("hostname ")
    raise HostError(on_host.last_lines(result.stderr))


def call(
    cluster: Cluster,
    host: Host,
    action: str,
    *,
    timeout_s: float = CALL_TIMEOUT_S,
    **arguments: Any,
) -> Any:
    """Call the ``on_host.Node`` method named ``action`` over ssh, and return its result.

    Arguments are sent on standard input, where other users cannot see them.

    Raises:
        HostError: the connection or the method failed. The message suggests a fix.
    """
    node = {"root": cluster.dir, "cluster": cluster.name, "name": host.name}
    request = [inspect.getsource(on_host), [node, action, arguments]]
    python = cluster.python or "python3"
    home = "~/" if python.startswith("~/") else ""
    remote = home + shlex.join([python.removeprefix(home), "-I", "-c", _LOADER])
    command = _command(cluster, host, *(f"-o{option}" for option in _OPTIONS))
    result = _run([*command, remote], msgspec.json.Encoder().encode_lines(request), timeout_s)
    _, marked, rest = result.stdout.partition(on_host.MARK.encode())
    line, whole, _ = rest.partition(b"\n")
    if not (marked and whole):
        raise HostError(_explain(cluster, host, result))
    response = json.loads(line)
    if "error" in response:
        raise HostError(response["error"])
    return response["result"]


def on_each(
    hosts: Iterable[Host], work: Callable[[Host], _T]
) -> tuple[dict[str, _T], dict[str, str]]:
    """Run ``work`` on all hosts concurrently, and return results and error messages by node name.

    One host's failure does not stop the others.
    """
    results, failures = {}, {}
    pool = ThreadPoolExecutor(HOSTS_AT_ONCE)
    try:
        for name, future in [(host.name, pool.submit(work, host)) for host in hosts]:
            try:
                results[name] = future.result()
            except HostError as error:
                failures[name] = str(error)
    finally:
        pool.shutdown(cancel_futures=True)
    return results, failures


def format_failures(failures: Mapping[str, str]) -> str:
    """Format failures as indented lines to append to a message, grouping identical errors."""
    names_by_error: dict[str, list[str]] = {}
    for name, why in failures.items():
        names_by_error.setdefault(why.replace("\n", "\n    "), []).append(name)
    return "".join(f"\n  {', '.join(names)}: {why}" for why, names in names_by_error.items())


def _command(cluster: Cluster, host: Host, *options: str) -> list[str]:
    values = {"-F": cluster.ssh_config, "-l": host.user, "-p": host.port}
    flags = [word for flag, value in values.items() if value for word in (flag, str(value))]
    return ["ssh", *options, *flags, host.host]


def _run(command: list[str], stdin: bytes, timeout_s: float) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(command, input=stdin, capture_output=True, timeout=timeout_s)
    except subprocess.TimeoutExpired:
        raise HostError(f"no response within {timeout_s:g} s. Check its load and disks.") from None
    except OSError as error:
        raise ConfigError(f"ssh cannot be run: {error.strerror}. Install OpenSSH.") from None


def _explain(cluster: Cluster, host: Host, result: subprocess.CompletedProcess[bytes]) -> str:
    output = on_host.last_lines(result.stderr or result.stdout, 2)
    if result.returncode != _SSH_FAILED:
        return f"{output}\nPython did not respond there. Name one of 3.11 or newer with --python."
    usual = "Check that '{ssh}' works."
    if host.port:  # MPICH host files use HOST:N for slots
        usual += f" ':{host.port}' is the port of ssh; slots are written as slots=N."
    advice = next((text for sign, text in _ADVICE.items() if sign.encode() in result.stderr), usual)
    return f"{output}\n{advice.format(ssh=shlex.join(_command(cluster, host)))}"
