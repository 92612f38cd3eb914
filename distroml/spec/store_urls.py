"""Parsing of the store names in specifications, checkpoints, datasets and the API: ``local`` or a URL.

=====================================  ==============================================================================
``local``                              each node's ``--store-dir``
``file:///directory``                  a directory that all nodes see
``s3://bucket/prefix?endpoint=URL``    S3 and what speaks like it; ``region``, ``path_style=true`` or ``false``
``gs://bucket/prefix``                 Google Cloud Storage
``az://container/prefix?account=NAME`` Azure Blob Storage
=====================================  ==============================================================================

Datasets may also lie in ``hf://datasets/OWNER/NAME[@REVISION][/PATH]``, and their buckets have the options ``anonymous``
and ``requester_pays``.

A URL is replicated with the job and shown by the API, so it never holds a credential: one that seems to is refused, and
no error repeats any of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from msgspec import Struct

from distroml.errors import InvalidSpec

LOCAL = "local"
HUB = "hf"
ANONYMOUS, REQUESTER_PAYS = "anonymous", "requester_pays"
MAX_PREFIX_CHARACTERS = 512
MAX_PREFIX_BYTES = 930
"""The size limit of a key prefix. Object keys may have 1,024 bytes, and a shard's path needs the rest."""

_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,254}\Z")
_REGION = re.compile(r"[A-Za-z0-9-]{1,64}\Z")
_ACCOUNT = re.compile(r"[a-z0-9]{3,24}\Z")
_BOOLEAN = re.compile(r"(true|false)\Z")
_GOOGLE_PROJECT = re.compile(r"(?!(true|false)\Z)[a-z0-9][a-z0-9.:-]{4,98}[a-z0-9]\Z")
_HUB_PATH = re.compile(
    r"(?P<repository>(/\w[\w.-]{0,95}){0,2})"
    # These two kinds of revisions are written with their slashes, as huggingface_hub takes them.
    r"(@(?P<revision>refs/convert/[\w.-]+|refs/pr/\d+|[^/]{1,255}))?(?P<path>/.*)?\Z",
    re.ASCII,
)
_HUB_FORM = "hf://datasets/OWNER/NAME, and then @REVISION and /PATH if you want them"
_SECRET = re.compile(
    r"key|secret|token|password|passwd|credential|signature|\bsig\b|\bsas\b|connection",
    re.IGNORECASE,
)

_Check = Callable[[str, str], str]
"""A validator that takes an option's value and the field's name, and returns the value."""


class StoreUrl(Struct, frozen=True):
    """A parsed store name."""

    scheme: str
    """``local``, ``file``, ``s3``, ``gs``, ``az`` or ``hf``."""
    place: str = ""
    """Directory, bucket, container or ``datasets/OWNER/NAME``; empty for ``local``."""
    prefix: str = ""
    """The prefix of all keys, without leading or trailing slashes."""
    options: dict[str, str] = {}
    revision: str = ""
    """The branch, tag or commit of a Hugging Face repository."""


class StoreSettings(Struct, frozen=True, kw_only=True):
    """A node's settings for stores, beyond their URLs; paths and names, no secrets."""

    s3_endpoint: str = ""
    s3_region: str = ""
    s3_profile: str = ""
    s3_credentials_file: str = ""


def parse_store(name: str, field: str) -> StoreUrl:
    """Parse the name of a checkpoint store, without accessing the store.

    Raises:
        InvalidSpec: it is not a valid store name; explains what is wrong without repeating it, and
            names ``field``.
    """
    return _parsed(name, field, _OPTIONS)


def parse_project_store(name: str, field: str) -> StoreUrl:
    """Parse an entry of a project's ``stores``. It may be a dataset-only URL, and ``hf://`` may omit the repository."""
    return _parsed(name, field, _DATA_OPTIONS)


def _parsed(name: str, field: str, schemes: Mapping[str, Mapping[str, _Check]]) -> StoreUrl:
    if name == LOCAL:
        return StoreUrl(LOCAL)
    try:
        url = urlsplit(name)
        _ = url.port
        options = parse_qsl(url.query, keep_blank_values=True, strict_parsing=bool(url.query))
    except ValueError:
        raise InvalidSpec(f"{field} is not a URL.", field=field) from None
    if url.scheme not in schemes or "://" not in name:
        kinds = ", ".join(f"{scheme}://…" for scheme in schemes)
        raise InvalidSpec(f"{field} must be {LOCAL}, or a URL: {kinds}.", field=field)
    if "@" in url.netloc:
        raise _credentials(field, url.scheme)
    if url.fragment or "#" in name:
        raise InvalidSpec(
            f"{field}: the URL of a store has no part after '#'; in a name, write it as %23.",
            field=field,
        )
    known = schemes[url.scheme]
    checked: dict[str, str] = {}
    for key, value in options:
        if key not in known:
            if _SECRET.search(key):
                raise _credentials(field, url.scheme)
            if key in _DATA_OPTIONS[url.scheme]:
                raise InvalidSpec(f"{field}: {key} is only for datasets.", field=field)
            has = f"it has: {', '.join(known)}" if known else "it has none"
            raise InvalidSpec(
                f"{field}: {url.scheme}:// has no such option in its query; {has}.", field=field
            )
        if key in checked:
            raise InvalidSpec(f"{field}: {key} is given twice.", field=field)
        checked[key] = known[key](value, field)
    if url.scheme == HUB:
        return _repository(url.netloc, url.path, field)
    checked = _access(url.scheme, checked, field)
    return _SCHEMES[url.scheme](url.netloc, unquote(url.path), checked, field)


def parse_data_url(text: str, field: str) -> StoreUrl:
    """Parse a dataset's location, an absolute path or a URL, without accessing it.

    Raises:
        InvalidSpec: the location is invalid. The error names ``field``.
    """
    if text.startswith("/"):
        text = f"file://{quote('/' + text.lstrip('/'), errors='replace')}"
    scheme, mark, _ = text.partition("://")
    if not mark or scheme.lower() not in _DATA_OPTIONS:
        kinds = ", ".join(f"{name}://…" for name in _DATA_OPTIONS)
        advice = " Download the files to such a place first." if mark else ""
        if "://huggingface.co/datasets/" in text:
            advice = f" For a dataset of Hugging Face, write {_HUB_FORM}."
        raise InvalidSpec(
            f"{field} must be an absolute path, or a URL: {kinds}.{advice}", field=field
        )
    try:
        url = _parsed(text, field, _DATA_OPTIONS)
    except InvalidSpec as error:
        detail = error.detail.replace("/mnt/checkpoints", "/mnt/data")
        raise InvalidSpec(detail, field=field) from None
    if url.scheme == HUB and url.place.count("/") < 2:
        raise _no_repository(field)
    if url.scheme != "file":
        return url
    parts = (part for part in url.place.split("/") if part not in ("", "."))
    return StoreUrl("file", "/" + "/".join(parts))


def data_url(url: StoreUrl) -> str:
    """Format a dataset's location as its canonical URL. This is the inverse of ``parse_data_url``."""
    place, prefix = (quote(part, safe="/=@+,:") for part in (url.place, url.prefix))
    revision = f"@{quote(url.revision, safe='')}" if url.revision else ""
    path = f"{place}{revision}/{prefix}".rstrip("/")
    query = urlencode(sorted(url.options.items()), safe=":/")
    return f"{url.scheme}://{path}{'?' if query else ''}{query}"


def is_on_disk(place: str) -> bool:
    """Return whether a dataset's location is a path on the nodes rather than a remote URL."""
    return place.lower().startswith(("/", "file:"))


def is_for_datasets_only(place: str) -> bool:
    """Return whether a URL has a scheme or option that is valid for datasets but not for checkpoints."""
    scheme, _, rest = place.partition("://")
    options = dict(parse_qsl(rest.partition("?")[2]))
    return scheme.lower() == HUB or ANONYMOUS in options or REQUESTER_PAYS in options


def is_read_only(url: StoreUrl) -> bool:
    return url.scheme == HUB or ANONYMOUS in url.options


def is_within(inner: StoreUrl, outer: StoreUrl) -> bool:
    """Return whether ``inner`` lies at or below ``outer``.

    The options must match too, because another endpoint is another server and would receive the node's credentials.
    ``inner`` may forgo the credentials or payment that ``outer`` allows, but not the reverse.
    """
    below, above = (f"{url.place}/{url.prefix}".rstrip("/") + "/" for url in (inner, outer))
    wanted, allowed = dict(inner.options), dict(outer.options)
    if ANONYMOUS not in allowed:
        wanted.pop(ANONYMOUS, None)
    if REQUESTER_PAYS not in wanted:
        allowed.pop(REQUESTER_PAYS, None)
    same_server = (inner.scheme, wanted) == (outer.scheme, allowed)
    return same_server and outer.revision in ("", inner.revision) and below.startswith(above)


def check_endpoint(value: str, field: str) -> str:
    """Check that ``value`` is the HTTP or HTTPS URL of a server, and return it.

    Raises:
        InvalidSpec: the URL is invalid, or has credentials, a query or a fragment.
    """
    try:
        url = urlsplit(value)
        is_valid = url.scheme in ("http", "https") and url.hostname and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise InvalidSpec(
            f"{field}: endpoint must be the URL of a server, such as http://127.0.0.1:9000.",
            field=field,
        )
    if "@" in url.netloc or url.query or url.fragment:
        raise _credentials(field, "s3")
    return value


def _file(host: str, path: str, options: dict[str, str], field: str) -> StoreUrl:
    if host:
        raise InvalidSpec(
            f"{field}: file:// names a directory that every node sees, not a host; write "
            "file:///directory with three slashes and an absolute path.",
            field=field,
        )
    parts = path.split("/")
    if not path.strip("/") or ".." in parts or "\0" in path:
        raise InvalidSpec(
            f"{field}: file:// needs an absolute directory without '..', such as file:///mnt/checkpoints.",
            field=field,
        )
    return StoreUrl("file", "/" + path.strip("/"), "", options)


def _bucket(scheme: str) -> Callable[[str, str, dict[str, str], str], StoreUrl]:
    def parse(host: str, path: str, options: dict[str, str], field: str) -> StoreUrl:
        what = "container" if scheme == "az" else "bucket"
        if not _BUCKET.match(host):
            raise InvalidSpec(
                f"{field}: {scheme}:// needs the name of a {what}, such as {scheme}://{what}/prefix.",
                field=field,
            )
        prefix = path.strip("/")
        if scheme != "az" and len(prefix.encode(errors="replace")) > MAX_PREFIX_BYTES:
            raise InvalidSpec(
                f"{field}: the part after the {what} must be at most {MAX_PREFIX_BYTES} bytes of UTF-8.",
                field=field,
            )
        if prefix and not _is_prefix(prefix):
            raise InvalidSpec(
                f"{field}: the part after the {what} must be at most {MAX_PREFIX_CHARACTERS} characters "
                "without empty parts, '.', '..' and control characters.",
                field=field,
            )
        return StoreUrl(scheme, host, prefix, options)

    return parse


def _repository(kind: str, path: str, field: str) -> StoreUrl:
    match = _HUB_PATH.match(path.rstrip("/"))
    if kind != "datasets" or match is None:
        raise _no_repository(field)
    place, revision = kind + match["repository"], unquote(match["revision"] or "")
    prefix = unquote(match["path"] or "").strip("/")
    if (revision or prefix) and place.count("/") < 2:
        raise _no_repository(field)
    if revision == "refs":
        raise InvalidSpec(f"{field}: write the slashes of this revision as %2F.", field=field)
    if not all(_is_prefix(part) for part in (revision, prefix) if part):
        raise InvalidSpec(
            f"{field}: a revision and a path must each be at most {MAX_PREFIX_CHARACTERS} characters "
            "without empty parts, '.', '..' and control characters.",
            field=field,
        )
    return StoreUrl(HUB, place, prefix, revision=revision)


def _no_repository(field: str) -> InvalidSpec:
    return InvalidSpec(f"{field}: a dataset of Hugging Face is {_HUB_FORM}.", field=field)


def _access(scheme: str, options: dict[str, str], field: str) -> dict[str, str]:
    """Validate a bucket's ``anonymous`` and ``requester_pays`` options, and drop either if it is false."""
    off = {key for key in (ANONYMOUS, REQUESTER_PAYS) if options.get(key) == "false"}
    options = {key: value for key, value in options.items() if key not in off}
    if ANONYMOUS in options and REQUESTER_PAYS in options:
        raise InvalidSpec(
            f"{field}: a requester who pays cannot be anonymous; give one of the two options.",
            field=field,
        )
    if ANONYMOUS in options and scheme == "az" and "account" not in options:
        raise InvalidSpec(
            f"{field}: a public container needs account=NAME, the storage account that has it.",
            field=field,
        )
    return options


def _is_prefix(prefix: str) -> bool:
    return (
        len(prefix) <= MAX_PREFIX_CHARACTERS
        and not any(part in ("", ".", "..") for part in prefix.split("/"))
        and prefix.isprintable()
    )


def _matching(pattern: re.Pattern[str], what: str) -> _Check:
    def check(value: str, field: str) -> str:
        if not pattern.match(value):
            raise InvalidSpec(f"{field}: {what}.", field=field)
        return value

    return check


def _credentials(field: str, scheme: str) -> InvalidSpec:
    return InvalidSpec(
        f"{field} must not hold credentials: it is replicated and shown. Give them to the nodes instead: "
        f"{_WHERE_SECRETS_GO[scheme]}.",
        field=field,
    )


_SCHEMES: dict[str, Callable[[str, str, dict[str, str], str], StoreUrl]] = {
    "file": _file,
    "s3": _bucket("s3"),
    "gs": _bucket("gs"),
    "az": _bucket("az"),
}
_OPTIONS: dict[str, dict[str, _Check]] = {
    "file": {},
    "s3": {
        "endpoint": check_endpoint,
        "region": _matching(_REGION, "region must be a name such as eu-central-1"),
        "path_style": _matching(_BOOLEAN, "path_style must be true or false"),
    },
    "gs": {},
    "az": {"account": _matching(_ACCOUNT, "account must be the name of a storage account")},
}
_PUBLIC = {ANONYMOUS: _matching(_BOOLEAN, "anonymous must be true or false")}
_DATA_OPTIONS: dict[str, dict[str, _Check]] = {
    "file": {},
    "s3": {
        **_OPTIONS["s3"],
        **_PUBLIC,
        REQUESTER_PAYS: _matching(_BOOLEAN, "requester_pays must be true or false"),
    },
    "gs": {
        **_PUBLIC,
        REQUESTER_PAYS: _matching(
            _GOOGLE_PROJECT, "requester_pays must be the id of the Google Cloud project that pays"
        ),
    },
    "az": {**_OPTIONS["az"], **_PUBLIC},
    HUB: {},
}
_WHERE_SECRETS_GO = {
    HUB: "HF_TOKEN in their environment",
    "file": "file:// needs none",
    "s3": "--s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in their environment",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS in their environment",
    "az": "AZURE_STORAGE_ACCOUNT_KEY or another variable that adlfs reads, in their environment",
}
