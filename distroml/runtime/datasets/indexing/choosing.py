"""Decides which files at a location belong to a dataset, and which format they have."""

from __future__ import annotations

import posixpath
import re
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from pathspec import GitIgnoreSpec

from distroml.common.text.quantities import first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import detection, tokens
from distroml.runtime.datasets.formats.compression import plain_name
from distroml.runtime.datasets.stores.interface import Listed

MAX_PROBES = 64
"""The maximum number of files whose first bytes are fetched for format detection."""
MANY_TEXTS, SMALL_TEXT_BYTES = 20, 2**16
"""The minimum count and maximum median size at which text files look like documents, not shards of lines."""

_BESIDE_DATA: Final = re.compile(
    r"(?:^|/)(?:"
    r"(?:readme|licen[cs]e|copying|notice|changelog|citation|(?:md5|sha\d+)sums?|checksums)(?:\.(?:md|txt|rst|cff))?"
    r"|_success|_(?:common_)?metadata|_(?:started|committed)_\d+|thumbs\.db|desktop\.ini"
    r"|(?:_temporary|_delta_log|_spark_metadata|__macosx|__pycache__)/.*"
    r"|[^/]*(?:\.(?:crc|md5|sha\d+|lock|tmp|part|bak|crdownload|incomplete)|~|_\$folder\$)|~\$[^/]*"
    r"|(?:dataset_(?:infos?|dict)|state|index|tokens|meta(?:data)?|manifest|config|schema|stats|sizes|tokenizer(?:_config)?)\.json"
    r")$",
    re.IGNORECASE,
)
"""Matches non-data files that commonly accompany data, such as READMEs, checksums and temporary files."""


class Choice(NamedTuple):
    format: str
    names: list[str]
    warnings: list[str]


def matching(files: Sequence[Listed], parsing: Parsing) -> list[Listed]:
    """Return the files that pass the ``include`` and ``exclude`` patterns."""
    include, exclude = _patterns(parsing.include, "include"), _patterns(parsing.exclude, "exclude")
    if parsing.include:
        files = [file for file in files if include.match_file(file.name)]
    return [file for file in files if not (parsing.exclude and exclude.match_file(file.name))]


def _patterns(lines: Sequence[str], option: str) -> GitIgnoreSpec:
    try:
        return GitIgnoreSpec.from_lines(line.removeprefix("./") for line in lines)
    except (ValueError, re.error) as error:
        raise InvalidDataset(
            f"--{option}: {error}. Write patterns as in a .gitignore.", field=f"parsing.{option}"
        ) from None


def choose(files: Sequence[Listed], parsing: Parsing, head_of: Callable[[Listed], bytes]) -> Choice:
    """Choose a dataset's format and data files from the files that match its patterns.

    Raises:
        InvalidDataset: the files have several formats or no known one, and ``parsing`` does not specify a format.
    """
    # A single file is always data, whatever its name.
    data = [file for file in files if len(files) == 1 or not _BESIDE_DATA.search(file.name)]
    if not data:
        raise InvalidDataset(
            f"There are only files that describe data, and none that hold any: {some(files)}."
        )
    groups = _by_format(data, head_of, "tokens" if parsing.format == "npy" else parsing.format)
    if parsing.sample_by:
        _add_texts(groups, parsing)
    if "tokens" in groups and _are_arrays(groups["tokens"], files, parsing, head_of):
        candidates = groups.pop("tokens")
        groups["npy"] = [file for file in candidates if not _is_bin(file)] or candidates
    format = parsing.format or _only_format(groups, parsing, head_of)
    chosen = groups.get(format, [])
    if format in detection.OF_LINES and parsing.format and parsing.include:
        chosen = data
    elif not chosen:
        chosen = [file for file in data if not _is_document(file.name)] or data
    expected_formats = ("", format, "tokens" if format == "npy" else "")
    renamed = [file for file in chosen if detection.by_name(file.name) not in expected_formats]
    warnings = [f"Read as {format}, whatever the name says: {some(renamed)}."] if renamed else []
    if "audio" in groups and format != "audio" and not parsing.format:
        warnings.append(
            f"The files are read as {format}. For the audio beside them, give --format audio."
        )
    if format == "text" and not parsing.sample_by and _look_like_documents(chosen):
        warnings.append(
            f"Each line of these {len(chosen):,} files is a sample. If each file is one, give --sample-by document."
        )
    return Choice(format, sorted(file.name for file in chosen), warnings)


def _add_texts(groups: dict[str, list[Listed]], parsing: Parsing) -> None:
    """Add prose files such as Markdown, and included files of unknown format, to the text files.

    Setting ``sample_by`` implies that the user wants these read as text.
    """
    unknown = groups.get("", [])
    if texts := [
        file
        for file in unknown
        if parsing.include or detection.suffix_of(file.name) in detection.PROSE
    ]:
        groups["text"] = groups.get("text", []) + texts


def _look_like_documents(files: Sequence[Listed]) -> bool:
    sizes = [file.size_bytes for file in files]
    return len(sizes) >= MANY_TEXTS and statistics.median(sizes) <= SMALL_TEXT_BYTES


def _are_arrays(
    candidates: Sequence[Listed],
    files: Sequence[Listed],
    parsing: Parsing,
    head_of: Callable[[Listed], bytes],
) -> bool:
    """Return whether files that are named like token files should be read as npy arrays."""
    if parsing.format:
        return parsing.format == "npy"
    if any(map(_is_bin, candidates)) or manifests(files, "tokens"):
        return False
    filled = {file.name: file for file in candidates if file.size_bytes}
    return tokens.are_other_arrays(
        list(filled),
        lambda name: detection.unpacked_head(head_of(filled[name])),
        parsing,
        MAX_PROBES,
    )


def _is_bin(file: Listed) -> bool:
    return detection.suffix_of(file.name) == ".bin"


def _is_document(name: str) -> bool:
    return detection.suffix_of(name) in (".md", ".py", ".yaml", ".yml", ".ipynb", ".sh")


def _by_format(
    files: Sequence[Listed], head_of: Callable[[Listed], bytes], named: str | None
) -> dict[str, list[Listed]]:
    """Group files by format, with unknown formats under "".

    The first non-empty file with a suffix decides for all files with that suffix. The scan reports any that differ.
    Contents are not probed if the suffix already indicates ``named``, the format that the user specified.
    """
    by_suffix: defaultdict[str, list[Listed]] = defaultdict(list)
    for file in files:
        suffix = detection.suffix_of(file.name)
        # Parts that are numbered, as in train.jsonl-00001-of-00064, would each have a suffix of their own.
        by_suffix[suffix if detection.by_name(file.name) else re.sub(r"\d+", "0", suffix)].append(
            file
        )
    groups: defaultdict[str, list[Listed]] = defaultdict(list)
    for place, same_suffix in enumerate(sorted(by_suffix.values(), key=len, reverse=True)):
        format = detection.by_name(same_suffix[0].name)
        first = next((file for file in same_suffix if file.size_bytes), None)
        if first and format != named and place < MAX_PROBES:
            format = detection.by_content(head_of(first)) or format
        groups[format] += same_suffix
    return groups


def _are_metadata(
    files: Sequence[Listed], parsing: Parsing, head_of: Callable[[Listed], bytes]
) -> bool:
    is_named = all(detection.is_metadata(file.name) for file in files)
    first = next((file for file in files if file.size_bytes), None)
    return is_named and (not first or detection.may_name_files(head_of(first), parsing.encoding))


def _only_format(
    groups: dict[str, list[Listed]], parsing: Parsing, head_of: Callable[[Listed], bytes]
) -> str:
    known = {format: files for format, files in groups.items() if format}
    filled = {
        name: files for name, files in known.items() if any(file.size_bytes for file in files)
    }
    known = filled or known
    if "images" in known:  # captions and labels, as Hugging Face has them beside images
        known = {
            name: files
            for name, files in known.items()
            if name == "images"
            or not all(posixpath.basename(file.name).startswith("metadata.") for file in files)
        }
    if "audio" in known:  # beside the files of another format it is skipped
        others = {name: files for name, files in known.items() if name != "audio"}
        known = {
            name: files
            for name, files in others.items()
            if not _are_metadata(files, parsing, head_of)
        } or {"audio": known["audio"]}
    if len(known) == 1:
        return next(iter(known))
    if known:
        listing = "; ".join(
            f"{format}: {some(files, 2)}" for format, files in sorted(known.items())
        )
        raise InvalidDataset(
            f"The files are of several formats ({listing}). Choose one with --format, or the files with --include.",
            field="parsing.format",
        )
    raise InvalidDataset(
        f"Neither names nor contents tell the format of {some(groups[''])}. Give --format, one of "
        f"{', '.join(detection.SUFFIXES)}. Archives such as zip have to be unpacked first.",
        field="parsing.format",
    )


def manifests(files: Iterable[Listed], format: str) -> list[str]:
    names = detection.MANIFESTS.get(format, ())
    ends = tuple(name if name.startswith(".") else f"/{name}" for name in names)
    return [file.name for file in files if file.name.endswith(ends) or file.name in names]


def may_hold_samples(name: str, parsing: Parsing) -> bool:
    """Return whether a file may be a data file. Markdown and scripts count only if ``choose`` reads them as text."""
    if _BESIDE_DATA.search(name):
        return False
    if parsing.include and (parsing.sample_by or parsing.format in detection.OF_LINES):
        return True
    is_prose = parsing.sample_by is not None and detection.suffix_of(name) in detection.PROSE
    return is_prose or not _is_document(name)


def likely_copies(files: Sequence[Listed]) -> list[Listed]:
    """Return the files whose names differ from an earlier file's only in the compression suffix."""
    first: dict[str, Listed] = {}
    return [file for file in files if first.setdefault(plain_name(file.name), file) is not file]


def some(files: Sequence[Listed], most: int = 5) -> str:
    """Format the names of the first ``most`` files for a message."""
    return first_of([file.name for file in files], most).encode(errors="replace").decode()
