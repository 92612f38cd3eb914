"""Job specifications: ``JobSpec`` and its sections, with parsing and validation.

A specification is parsed from an HTTP body or a file and is then immutable: it is replicated with the job and passed to
each worker unchanged. Anything that this version does not support is rejected at submission with ``NotBuilt``; nothing
is silently ignored.

The subpackage ``fields`` declares the fields, ``checks`` validates their combinations, and this module parses
documents.
"""

from __future__ import annotations

from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from distroml.common.decoders import convert, decode_json
from distroml.common.text.suggestions import field_paths
from distroml.common.text.values import make_whole
from distroml.errors import UNDECODABLE, InvalidSpec
from distroml.spec.checks import (
    DATASET_OPTIONS,
    MODEL_OPTIONS,
    Option,
    check,
    option_value,
    value_types,
)
from distroml.spec.fields.job import (
    MAX_COMMAND_CHARACTERS,
    MAX_OPTIONS,
    MAX_PATH_CHARACTERS,
    MAX_PATTERNS,
    MAX_PRIORITY,
    MAX_VARIABLES,
    JobSpec,
    Name,
    Options,
    OptionValue,
)
from distroml.spec.fields.sections import (
    FEW_HOSTS,
    MAX_HOSTS,
    MAX_SCRIPT_RANKS,
    MAX_WORKERS,
    Checkpointing,
    Compression,
    Distributed,
    EarlyStopping,
    Health,
    Hyperparameters,
    InitFrom,
    MeshShape,
    Resources,
)
from distroml.spec.labels import with_plain_tags
from distroml.spec.messages import plain_document, wrong_field, wrong_syntax
from distroml.spec.node_labels import Topology, check_topology
from distroml.spec.scripts import asks_for_one_node
from distroml.spec.strategies import with_plain_compression

__all__ = [
    "DATASET_OPTIONS",
    "FEW_HOSTS",
    "MAX_COMMAND_CHARACTERS",
    "MAX_HOSTS",
    "MAX_OPTIONS",
    "MAX_PATH_CHARACTERS",
    "MAX_PATTERNS",
    "MAX_PRIORITY",
    "MAX_SCRIPT_RANKS",
    "MAX_VARIABLES",
    "MAX_WORKERS",
    "MODEL_OPTIONS",
    "Checkpointing",
    "Compression",
    "Distributed",
    "EarlyStopping",
    "Health",
    "Hyperparameters",
    "InitFrom",
    "JobSpec",
    "MeshShape",
    "Name",
    "Option",
    "OptionValue",
    "Options",
    "Resources",
    "Topology",
    "check",
    "convert_spec",
    "option_value",
    "parse_spec",
    "without_implied_one_node",
]


def parse_spec(body: bytes, document: Any = None) -> JobSpec:
    """Parse and validate a JSON job specification.

    If ``script`` starts with a launcher such as torchrun, the launcher's options are converted to fields.

    Args:
        document: the decoded body, if the caller already has it. It may be modified, turning 4.0 into 4 in integer
            fields.

    Raises:
        InvalidSpec: a field is unknown, has the wrong type or is out of range. The error names the field.
        NotBuilt: a value is recognized but not available in this version.
    """
    if document is None:
        document = plain_document(body)
    spec = _decoded(body, document)
    if spec.script is None:
        return spec
    from distroml.spec.frameworks import launchers  # most commands have no need of it

    make_whole(document, value_types(JobSpec, has_program=True))
    return convert_spec(launchers.without_launcher(document, validate=convert_spec)[0])


def _decoded(body: bytes, document: Any) -> JobSpec:
    try:
        spec = decode_json(body, type=JobSpec)
        # Only the document shows whether 'enabled', or the counterpart of a Trainer argument, was set explicitly.
        if spec.compression.method is not None or spec.huggingface is not None:
            return convert_spec(document)
        check(spec)
    except (msgspec.ValidationError, InvalidSpec) as error:
        has_program = isinstance(document, dict) and document.get("entrypoint") is not None
        is_short = isinstance(document, dict) and (
            "tags" in document or "compression" in document or "huggingface" in document
        )
        if make_whole(document, value_types(JobSpec, has_program=has_program)) or is_short:
            return convert_spec(document)
        if isinstance(error, InvalidSpec):
            raise
        _refuse_field(error, document)
    except UNDECODABLE as error:
        raise wrong_syntax(error, body) from None
    return _with_one_node(spec, document)


def convert_spec(document: Any) -> JobSpec:
    """Validate a decoded JSON, YAML or TOML document and return its ``JobSpec``.

    Raises the same errors as ``parse_spec``.
    """
    try:
        spec = convert(with_plain_compression(with_plain_tags(document)), type=JobSpec)
    except msgspec.ValidationError as error:
        _refuse_field(error, document)
    if spec.huggingface is not None and spec.script is None:
        from distroml.spec.frameworks.trainer_arguments import with_arguments_applied

        spec = with_arguments_applied(spec, document)
    check(spec)
    return _with_one_node(spec, document)


def _refuse_field(error: msgspec.ValidationError, document: Any) -> NoReturn:
    from distroml.spec.frameworks.fine_tunes.unsupported import refuse_unsupported

    refuse_unsupported(document, field_paths(JobSpec))
    raise wrong_field(error, document, JobSpec) from None


def _with_one_node(spec: JobSpec, document: Any) -> JobSpec:
    """Set ``resources.one_node`` if the document explicitly requests ``nodes: 1``."""
    if not asks_for_one_node(document):
        return spec
    check_topology(spec.topology, one_node=True)
    return replace(spec, resources=replace(spec.resources, one_node=True))


def without_implied_one_node(spec: JobSpec, body: bytes | dict[str, Any]) -> JobSpec:
    """Return the specification without ``one_node``, unless the body names that field itself."""
    document = body if isinstance(body, dict) else plain_document(body)
    if not spec.resources.one_node or document.get("resources", {}).get("one_node"):
        return spec
    return replace(spec, resources=replace(spec.resources, one_node=False))
