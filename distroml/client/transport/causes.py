"""Actionable explanations of connection failures and of responses that did not come from a node."""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Mapping

from distroml.client.transport.failover import UNTRUSTED

NODE_HEADER = "X-DistroML-Node"
MAX_SAID_CHARS = 80
_TITLE = re.compile(rb"<title>\s*([^<]{1,200}?)\s*</title>", re.IGNORECASE)
_NOT_HTTP = re.compile("status line|expected HTTP/", re.IGNORECASE)
_HINTS = {
    401: "it asks for a login of its own, which is not that of the nodes",
    403: "it blocks this request",
    404: "it does not forward this path",
    413: "it does not accept a body of this size (nginx: client_max_body_size)",
    502: "it does not reach the node behind it",
    503: "it has no node to forward this to",
    504: "the node behind it exceeded its timeout (nginx: proxy_read_timeout)",
}
"""The likely cause of each HTTP status when a proxy returns it."""
_UNKNOWN_AUTHORITY = "name the certificate of its authority (ca.crt) with 'distroml login --ca-file' or DISTROML_CA_FILE"
_OTHER_HOST = "use a name that is in it, or make one with 'distroml certs node --host'"
_CERTIFICATE_ADVICE = {
    9: "check this machine's clock",
    10: "its administrator has to renew it, unless this machine's clock is wrong",
    62: _OTHER_HOST,
    64: _OTHER_HOST,
}
"""Advice by OpenSSL's X509_V_ERR code: not yet valid, expired, host name mismatch, IP address mismatch."""


def of_error(error: BaseException, url: str) -> str:
    """Briefly explain a failed connection to ``url``."""
    if isinstance(error, TimeoutError):
        return "no response in time"
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", error)
    if isinstance(cause, ssl.SSLError):
        return _of_tls(cause, url)
    if isinstance(cause, ConnectionResetError) and url.startswith("https:") and cause is not error:
        return f"it closed the connection during the TLS handshake; if it speaks plain HTTP, write {_other_scheme(url)}"
    if isinstance(cause, socket.gaierror):
        return f"its host name cannot be resolved: {cause.strerror}"
    if _NOT_HTTP.search(str(error.__cause__)):
        if "\\x15\\x03" in str(error.__cause__):  # a TLS alert
            return f"it speaks TLS: write {_other_scheme(url)}"
        return (
            "the service there does not speak HTTP; the port of the API is that of --http, not the one in "
            "--peers or --listen"
        )
    number = getattr(cause, "errno", None)
    return (os.strerror(number) if number else str(error)) or type(error).__name__


def _of_tls(error: ssl.SSLError, url: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = _CERTIFICATE_ADVICE.get(error.verify_code, _UNKNOWN_AUTHORITY)
        return f"{UNTRUSTED}: {error.verify_message.rstrip('.')}; {advice}"
    if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "RECORD_LAYER_FAILURE"):
        return f"it speaks no TLS but plain HTTP: write {_other_scheme(url)}"
    return f"TLS failed: {(error.reason or str(error)).replace('_', ' ').lower()}"


def of_redirect(url: str, target: str) -> str:
    """Explain an address that responds with a redirect."""
    where = f" to {target[:200]!r}" if target else ""
    return f"{url} redirects{where}: name the address that responds directly, without a path."


def of_response(url: str, status: int, headers: Mapping[str, str], body: bytes) -> str:
    """Explain a response that did not come from a node."""
    if b"plain HTTP request was sent to HTTPS port" in body:
        return f"{url} speaks TLS: write {_other_scheme(url)}"
    return (
        f"{url} responded HTTP {status} with something that is not a JSON object, "
        f"{_who(headers, body)}: {_HINTS.get(status, 'is this the address of a DistroML node?')}"
    )


def explain_retryable_status(
    status: int, headers: Mapping[str, str], response: Mapping[str, object], body: bytes
) -> str:
    """Explain a status that makes the client try another node."""
    detail = response.get("detail") or response.get("title")
    if detail or NODE_HEADER in headers or not body:
        return f"HTTP {status}: {detail or 'not now'}"
    return f"HTTP {status}, {_who(headers, body)}: {_HINTS.get(status, 'not now')}"


def _who(headers: Mapping[str, str], body: bytes) -> str:
    """Describe the server that responded instead of a node, from its ``Server`` header and page title."""
    server = headers.get("Server", "")[:MAX_SAID_CHARS]
    title = _TITLE.search(body[:4096])
    page_title = title.group(1).decode(errors="replace")[:MAX_SAID_CHARS] if title else ""
    who = f"from {server!r}" if server else "from a proxy or gateway"
    return f"{who} ({page_title!r})" if page_title else who


def _other_scheme(url: str) -> str:
    """Return the origin of ``url`` with http and https swapped."""
    scheme, _, rest = url.partition("://")
    return f"{'http' if scheme == 'https' else 'https'}://{rest.partition('/')[0]}"
