"""A local server that answers as the API of Hugging Face's hub is documented, and a second one for its large files."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qs, quote, unquote, urlsplit

TOKEN = "hf_theTokenOfTheNode"
REFRESH_TOKEN = "theRefreshTokenOfItsLogin"
REPOSITORY = "acme/wiki"
URL = f"hf://datasets/{REPOSITORY}"

_API = re.compile(r"/api/datasets/([^/]+/[^/]+)(?:/(revision|tree|paths-info)/([^/]+)(?:/(.*))?)?")
_FILE = re.compile(r"/(?:api/(resolve-cache)/)?datasets/([^/]+/[^/]+)/(?:resolve/)?([^/]+)/(.+)")
_IN_GIT = (".md", ".txt", ".json")


class Request(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Reply(NamedTuple):
    status: int
    headers: dict[str, str] = {}
    body: bytes = b""


class Server:
    def __init__(self, answer: Callable[[Request], Reply]) -> None:
        self.seen: list[Request] = []
        self.faults: list[Reply | None] = []
        """The next answers; None is a usual one."""
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                headers = {key.lower(): value for key, value in self.headers.items()}
                server.seen.append(request := Request(self.command, self.path, headers, body))
                reply = (server.faults and server.faults.pop(0)) or answer(request)
                self.send_response(reply.status)
                for key, value in (
                    {"Content-Length": str(len(reply.body))} | reply.headers
                ).items():
                    self.send_header(key, value)
                self.end_headers()
                with suppress(ConnectionError):  # a client may give up on an answer
                    self.wfile.write(b"" if self.command == "HEAD" else reply.body)

            do_HEAD = do_POST = do_GET  # noqa: N815

            def log_message(self, *_: Any) -> None:
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self._http.request_queue_size = 64
        self._http.server_bind()
        self._http.server_activate()
        self.url = f"http://127.0.0.1:{self._http.server_port}"
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()


@dataclass
class Repository:
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    refs: dict[str, str] = field(default_factory=dict)
    is_private: bool = False
    is_gated: bool = False


class Hub:
    def __init__(self) -> None:
        self.repositories: dict[str, Repository] = {}
        self.renamed: dict[str, str] = {}
        self.page_entries = 1000
        self.signature = "a%2Fb~"
        """Addresses with another have expired."""
        self._large: dict[str, bytes] = {}
        self.api, self.cdn = Server(self._of_hub), Server(self._of_cdn)

    def environment(self, home: object) -> dict[str, str]:
        """With it no process asks the real hub, nor finds the token of whoever runs the tests."""
        unset = dict.fromkeys(("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"), "")
        return unset | {"HF_ENDPOINT": self.api.url, "HF_HOME": str(home), "no_proxy": "127.0.0.1"}

    def commit(self, files: dict[str, Any], name: str = REPOSITORY, ref: str = "main") -> str:
        files = {at: data.encode() if isinstance(data, str) else data for at, data in files.items()}
        repository = self.repositories.setdefault(name, Repository())
        repository.refs[ref] = commit = hashlib.sha1(repr(files).encode()).hexdigest()
        repository.commits[commit] = files
        return commit

    def _of_hub(self, request: Request) -> Reply:
        for old, new in self.renamed.items():
            if f"/{old}/" in request.target:
                return Reply(307, {"Location": request.target.replace(old, new, 1)})
        path = urlsplit(request.target).path
        if path == "/oauth/token":
            if parse_qs(request.body.decode())["refresh_token"] != [REFRESH_TOKEN]:
                return _json({"error": "invalid_grant"})._replace(status=400)
            return _json({"access_token": TOKEN, "expires_in": 30 * 86400})
        if api := _API.fullmatch(path):
            name, what, revision, at = api.groups()
        elif file := _FILE.fullmatch(path):
            what, name, revision, at = file.groups()
        else:
            return Reply(404)
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        if token not in ("", TOKEN):
            return Reply(401, {"X-Error-Message": "Invalid credentials in Authorization header"})
        repository = self.repositories.get(name)
        if repository is None or (repository.is_private and not token):
            return _error(404, "RepoNotFound") if token else Reply(401)
        revision, at = unquote(revision or "main"), unquote(at or "")
        if (commit := repository.refs.get(revision, revision)) not in repository.commits:
            return _error(404, "RevisionNotFound")
        files = repository.commits[commit]
        if not api:
            if repository.is_gated and at != "README.md":
                return _error(403 if token else 401, "GatedRepo")
            return self._file(request, name, commit, at, files.get(at), is_cache=bool(what))
        if what == "tree":
            return self._tree(request, at, _entries(files))
        if what == "paths-info":
            paths = parse_qs(request.body.decode())["paths"]
            return _json([one for one in _entries(files) if one["path"] in paths])
        return _json({"id": name, "sha": commit, "siblings": [{"rfilename": at} for at in files]})

    def _tree(self, request: Request, at: str, entries: list[dict[str, Any]]) -> Reply:
        url = urlsplit(request.target)
        query, folder = parse_qs(url.query), f"{at}/" if at else ""
        is_deep = query.get("recursive", [""])[0].lower() == "true"
        below = [one for one in entries if one["path"].startswith(folder)]
        if at and not below:
            return _error(404, "EntryNotFound")
        below = [one for one in below if is_deep or "/" not in one["path"].removeprefix(folder)]
        end = (start := int(query.get("cursor", ["0"])[0])) + self.page_entries
        link = f'<{self.api.url}{url.path}?recursive={is_deep}&cursor={end}>; rel="next"'
        return _json(below[start:end], {"Link": link} if end < len(below) else {})

    def _file(
        self, request: Request, name: str, commit: str, at: str, data: bytes | None, is_cache: bool
    ) -> Reply:
        if data is None:
            return _error(404, "EntryNotFound")
        digest = hashlib.sha256(data).hexdigest()
        headers = {"X-Repo-Commit": commit, "X-Linked-ETag": f'"{digest}"'}
        if is_cache:
            return part_of(data, request, headers | {"ETag": f'"{digest}"'})
        if at.endswith(_IN_GIT):
            cached = f"/api/resolve-cache/datasets/{name}/{commit}/{quote(at, safe='')}?etag=1"
            return Reply(307, headers | {"Location": cached})
        self._large[digest] = data
        signed = f"{self.cdn.url}/{digest}?Signature={self.signature}"
        return Reply(302, headers | {"Location": signed, "X-Linked-Size": str(len(data))})

    def _of_cdn(self, request: Request) -> Reply:
        digest, _, signature = request.target[1:].partition("?Signature=")
        return part_of(self._large[digest], request) if signature == self.signature else Reply(403)


@contextmanager
def running_hub() -> Iterator[Hub]:
    hub = Hub()
    try:
        yield hub
    finally:
        hub.api.close()
        hub.cdn.close()


def part_of(data: bytes, request: Request, headers: dict[str, str] | None = None) -> Reply:
    headers = headers or {}
    if not (asked := re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("range", ""))):
        return Reply(200, headers, data)
    first, last = int(asked[1]), min(int(asked[2] or len(data)), len(data) - 1)
    if first > last:
        return Reply(416)
    told = {"Content-Range": f"bytes {first}-{last}/{len(data)}"}
    return Reply(206, headers | told, data[first : last + 1])


def _entries(files: dict[str, bytes]) -> list[dict[str, Any]]:
    folders = {name[: at.start()] for name in files for at in re.finditer("/", name)}
    return [
        *(
            {"type": "directory", "path": one, "size": 0, "oid": "0" * 40}
            for one in sorted(folders)
        ),
        *(
            {"type": "file", "path": name, "size": len(data), "oid": hashlib.sha1(data).hexdigest()}
            for name, data in sorted(files.items())
        ),
    ]


def _json(value: object, headers: dict[str, str] | None = None) -> Reply:
    return Reply(
        200, {"Content-Type": "application/json", **(headers or {})}, json.dumps(value).encode()
    )


def _error(status: int, code: str) -> Reply:
    return Reply(status, {"X-Error-Code": code})
