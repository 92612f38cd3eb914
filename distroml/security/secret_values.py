"""Recognizes secrets, and masks them in texts. Pure.

A script's output, tracebacks and stacks may quote anything. Known values are masked wherever they stand, and unknown
ones by their shape or by the name before them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise, takewhile
from typing import Any, Final

MASKED: Final = "***"
SHORTEST: Final = 6
"""Shorter values would garble every text. They are masked only after their name."""
LONGEST_NAME: Final = 64
HEAD: Final = 12
"""The number of characters by which a token is recognized if its end has been cut off without an ellipsis."""

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SECRET_WORD: Final = re.compile(
    r"\w*(?:password|passwd|passphrase|secret|token|credential|apikey|accesskey|authkey|secretkey)"
    r"|secrets|credentials|key|pass|pwd|pat|auth|authorization|cookie|jwt|dsn|sas|webhook|signature|sig"
)
_ABOUT_A_SECRET: Final = frozenset(
    "file path dir sock name names type mode len length limit count size ids budget at".split()  # noqa: SIM905
)
"""Last words of names whose values only describe a secret, or say where it is."""
_HARMLESS_BEFORE: Final = frozenset(
    "eos bos pad unk sep cls mask special start end stop max min num per next image text label input output target "  # noqa: SIM905
    "prompt response metric monitor sort column data cache state model public forward backward".split()
)
"""Words after which ``token``, ``key`` and ``pass`` have their meaning in machine learning."""
_SHAPES: Final = re.compile(
    r"(?:dml_[0-9a-f]{16}_|hf_|gh[pousr]_|npm_|[sr]k_live_|r8_|gsk_|xai-)[A-Za-z0-9]{16,}"
    r"|(?:github_pat_|glpat-|xox[abeprs]-|pypi-|wandb_v1_|nvapi-|AIza|ya29\.)[\w-]{20,}"
    r"|sk-(?<![a-z]sk-)[\w-]{20,}"
    r"|A[KS]IA[0-9A-Z]{16}"
    r"|eyJ(?<![\w-]eyJ)[\w-]{10,}\.[\w.-]{10,}"
    r"|hooks\.slack\.com/services/[\w/]+"
    r"|-----BEGIN [A-Z ]*PRIVATE KEY-----(?:[^-]{0,8192}-----END [A-Z ]*PRIVATE KEY-----)?"
)
_IN_URL: Final = re.compile(r"://([^/\s\0]{1,512})@")
_BEARER: Final = re.compile(r"(?:Bearer|Basic) ((?=[\w.~+/=-]{0,64}[\d=])[\w.~+/=-]{12,})")
_NAME_END: Final = re.compile(
    r"(?:password|passwd|passphrase|pass|pwd|secrets?|token|key|credentials?|auth|authorization|cookie|jwt|dsn|sig|signature)"
    r"""(?=["']?(?:=|: | = )|":"| [^\s-])"""
)
"""The end of what may be a secret's name, in an assignment, a dictionary, a URL's query or a command line."""
_REVERSED_NAME: Final = re.compile(r"[\w-]*")
_VALUE: Final = re.compile(
    r"""(?:["']?(?:=|: | = )|":(?=")|(?P<space> ))(?:b?(?P<quote>["']))?"""
    r"""(?P<value>(?(quote)[^"'\n\0]{1,512}|[^\s"'&,;()\[\]{}\0]{1,512}))"""
)
_TOKEN_LIKE: Final = re.compile(r"[\w+/=-]{20,}")
_FRACTION: Final = re.compile(r"-?\d*\.\d+(?:e[+-]?\d+)?")
_STRUCTURE: Final = re.compile(r"job_id|id|kind|status|phase|part|as_of|at|\w+_at")
"""The members that hold nobody's text, and without which an answer could not be read."""


class Secrets:
    """The secrets of one job.

    Args:
        encoded: masks the quoted and encoded forms of the values too.
    """

    def __init__(self, values: Iterable[str], encoded: Callable[[str], str] = str) -> None:
        self._values, self._encoded = sorted(set(values), key=len, reverse=True), encoded

    def within(self, document: Any) -> Any:
        """Return a copy of a JSON document in whose texts the secrets are masked."""
        texts: list[str] = []
        _with_texts(document, lambda text: texts.append(text.replace("\0", "\ufffd")))
        # One pass over all texts is far cheaper than one over each, and sees a key that spans lines of a log.
        masked = iter(self._masked("\0".join(texts)).split("\0"))
        return _with_texts(document, lambda _: next(masked))

    def _masked(self, text: str) -> str:
        text = self._encoded(text)
        for value in self._values:
            text = _without_value(text, value)
        text = _SHAPES.sub(lambda match: MASKED + "\0" * match[0].count("\0"), text)
        text = _IN_URL.sub(f"://{MASKED}@", text)
        text = _BEARER.sub(lambda match: match[0].removesuffix(match[1]) + MASKED, text)
        text = text.encode(errors="backslashreplace").decode()
        return _without_named(text)


@lru_cache(1024)
def is_secret_name(name: str) -> bool:
    """Return whether a variable or option sounds as if it held a secret, like ``HF_TOKEN`` but not ``--eos-token``."""
    words = [word.lower() for word in _WORD.findall(name)]
    if not words or words[-1] in _ABOUT_A_SECRET or words == ["pwd"]:
        return False
    return any(
        _SECRET_WORD.fullmatch(word)
        and not (word in ("token", "key", "pass") and before in _HARMLESS_BEFORE)
        for before, word in pairwise(["", *words])
    )


def values_in(variables: Mapping[str, str], arguments: Sequence[str]) -> set[str]:
    """Return the values of the secret-looking variables and arguments, and the passwords in their URLs."""
    named = [*variables.items(), *(word.partition("=")[::2] for word in arguments)]
    named += [(a, b) for a, b in pairwise(arguments) if a.startswith("-") and "=" not in a and not b.startswith("--")]  # fmt: skip
    found = {value for name, value in named if is_secret_name(name)}
    for text in (*variables.values(), *arguments):  # such as a shell's command, or JSON
        found |= {text[begin:end] for begin, end in _named_spans(text)}
        found |= {user.partition(":")[2] for user in _IN_URL.findall(text)}
    return {
        value
        for value in found
        if len(value.strip()) >= SHORTEST and not _FRACTION.fullmatch(value)
    }


def _without_value(text: str, value: str) -> str:
    """Mask a value, and its beginning where a line has been cut within it."""
    first, *rests = text.replace(value, MASKED).split(head := value[:SHORTEST])
    parts, tail = [first], value[SHORTEST:]
    for rest in rests:
        same = sum(takewhile(bool, map(str.__eq__, rest, tail)))
        is_long = SHORTEST + same >= HEAD and _TOKEN_LIKE.fullmatch(value)
        is_cut = is_long or rest.startswith(("...", "…"), same)
        parts.append(MASKED + rest[same:] if is_cut else head + rest)
    return "".join(parts)


def _without_named(text: str) -> str:
    parts, at = [], 0
    for begin, end in _named_spans(text):
        if begin >= at:
            parts += [text[at:begin], MASKED]
            at = end
    return "".join([*parts, text[at:]])


def _named_spans(text: str) -> Iterator[tuple[int, int]]:
    """Yield the positions of the values that follow a secret's name, but not of code such as ``token=args.token``."""
    for end in _NAME_END.finditer(text.replace("İ", "I").lower()):  # only that letter would grow
        before = _REVERSED_NAME.match(text[max(0, end.end() - LONGEST_NAME) : end.end()][::-1])
        if before is None or (match := _VALUE.match(text, end.end())) is None:
            continue
        name, value = before[0][::-1], match["value"]
        is_option = name.startswith("--")
        if (match["space"] and not is_option) or not is_secret_name(name):
            continue
        is_random = len(value) >= 16 and re.search(r"\d", value) and not re.search(r"\w\.\w+\.", value)  # fmt: skip
        if name.lower() in ("key", "token", "signature", "sig", "pass"):  # also ordinary words
            is_secret = bool(is_random)
        else:
            is_code = not (match["quote"] or is_option or name.isupper() or re.search(r"\d", value))
            is_secret = not (is_code or _FRACTION.fullmatch(value))
        if is_secret:
            yield match.span("value")


def _with_texts(value: Any, change: Callable[[str], Any]) -> Any:
    if isinstance(value, str):
        return change(value)
    if isinstance(value, dict):
        return {
            key: item if isinstance(item, str) and _is_structure(key) else _with_texts(item, change)
            for key, item in value.items()
        }
    if isinstance(value, list) and not {*map(type, value)} <= {int, float}:
        return [_with_texts(item, change) for item in value]
    return value


@lru_cache(1024)
def _is_structure(key: str) -> bool:
    return _STRUCTURE.fullmatch(key) is not None
