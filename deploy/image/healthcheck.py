"""The image's health check: asks ``/health`` wherever the node's flags, variables and file make it listen.

Not ``/ready``: a node that waits for a majority is not helped by a restart.
"""

import os
import ssl
import sys
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

from distroml.errors import ConfigError
from distroml.node.config.addresses import parse_address
from distroml.node.config.settings import NodeSettings
from distroml.node.config.sources import read

TIMEOUT_S = 10
LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def node_flags() -> list[str]:
    """What follows ``distroml-node`` in the container's command."""
    words = os.fsdecode(Path("/proc/1/cmdline").read_bytes()).split("\0")[:-1]
    names = [Path(word).name for word in words]
    return words[names.index("distroml-node") + 1 :] if "distroml-node" in names else []


def connection_to(settings: NodeSettings) -> HTTPConnection:
    address = parse_address(settings.http, "http")
    host = LOOPBACK.get(address.host, address.host)
    if not (settings.https or settings.https_cert):
        return HTTPConnection(host, address.port, timeout=TIMEOUT_S)
    # The certificate is for the names that clients use, and nothing secret is sent.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return HTTPSConnection(host, address.port, timeout=TIMEOUT_S, context=context)


def main() -> None:
    try:
        connection = connection_to(read(node_flags(), os.environ))
        connection.request("GET", "/health", headers={"Host": "localhost"})
        status = connection.getresponse().status
    except (ConfigError, HTTPException, OSError) as error:
        sys.exit(f"The node cannot be asked: {error}")
    if status != HTTPStatus.OK:
        sys.exit(f"/health answered {status}; see the node's log.")


if __name__ == "__main__":
    main()
