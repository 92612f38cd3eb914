"""A mirror that wants a token; without workers."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub import constants

from distroml.errors import DistroMLError, InvalidSpec
from distroml.runtime.training.frameworks.huggingface.weights import source
from distroml.spec.frameworks.huggingface_section import HuggingFace

COMMIT = "ab" * 20


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """Answers each path that has ``closed`` in it with ``status``."""
    settings = SimpleNamespace(closed="", status=401)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            listing = [{"type": "file", "path": "config.json", "size": 2, "oid": COMMIT}]
            body = json.dumps(listing if "/tree/" in self.path else {"id": "a", "sha": COMMIT})
            is_closed = settings.closed in self.path
            self.send_response(settings.status if is_closed else 200)
            self.end_headers()
            if self.command == "GET" and not is_closed:
                self.wfile.write(body.encode())

        def do_HEAD(self) -> None:
            self.do_GET()

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        for name, value in {
            "ENDPOINT": url,
            "HUGGINGFACE_CO_URL_TEMPLATE": url + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_CACHE": str(tmp_path),
            "HF_TOKEN_PATH": str(tmp_path / "token"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }.items():
            monkeypatch.setattr(constants, name, value)
        for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield settings
        server.shutdown()


@pytest.mark.parametrize("closed", ["/api/", "/tree/", "/resolve/"])
@pytest.mark.parametrize(
    ("status", "token", "words"),
    [(401, "", r"secrets: \[HF_TOKEN\]"), (401, "made-up", "Replace"), (403, "made-up", "Replace")],
)
def test_a_mirror_that_denies_access_is_named_with_the_remedy(
    mirror: SimpleNamespace,
    monkeypatch: pytest.MonkeyPatch,
    closed: str,
    status: int,
    token: str,
    words: str,
) -> None:
    mirror.closed, mirror.status = closed, status
    monkeypatch.setenv("HF_TOKEN", token)
    with pytest.raises(InvalidSpec, match=f"127.0.0.1.*{status}.*{words}") as refused:
        source.fetch(HuggingFace(model="team/tiny"))
    assert "made-up" not in str(refused.value)


def test_a_mirror_that_is_out_of_order_is_no_fault_of_the_job(mirror: SimpleNamespace) -> None:
    mirror.status = 503
    with pytest.raises(DistroMLError, match="could not be downloaded") as failed:
        source.fetch(HuggingFace(model="team/tiny"))
    assert not isinstance(failed.value, InvalidSpec)
