"""What a specification may say of registered datasets."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from distroml.cli.specfile import read_spec
from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.spec import convert_spec
from distroml.spec.fields.sections import MAX_MIXED, Mix


def mix(**weights: object) -> dict[str, Any]:
    return {"dataset": {"mix": weights}}


def options(model: str = "mlp", **given: object) -> dict[str, Any]:
    return {"model": model, "dataset": "wiki", "dataset_options": given}


@pytest.mark.parametrize(
    ("document", "field", "said"),
    [
        ({"dataset": "wiki@0"}, "dataset", "such as wiki or wiki@3"),
        ({"dataset": "digits@1"}, "dataset", "perhaps digits was meant"),
        ({"dataset": "s3://bucket/wiki"}, "dataset", "distroml dataset add"),
        ({"dataset": {"wiki": 0.7}}, "dataset.wiki", "fields of dataset are: mix"),
        (mix(), "dataset.mix", "is empty"),
        (mix(wiki=0), "dataset.mix.wiki", "above 0"),
        (mix(wiki=float("nan")), "dataset.mix.wiki", "finite"),
        (mix(wiki=float("inf")), "dataset.mix.wiki", "finite"),
        (mix(wiki="70%"), "dataset.mix.wiki", "'70%' was given"),
        (mix(wiki=1e308, code=1e308), "dataset.mix", "too large"),
        (mix(wiki=1, digits=1), "dataset.mix.digits", "is built in"),
        (mix(**{f"d{n}": 1 for n in range(MAX_MIXED + 1)}), "dataset.mix", f"<= {MAX_MIXED}"),
        (options(transform="a.py"), "dataset_options.transform", "package.module:function"),
        (options(samples=5), "dataset_options.samples", "it has: transform"),
        (options(vocabulary=5), "dataset_options.vocabulary", "no option"),
        (options("transformer", side=8), "dataset_options.side", "no option"),
        ({"dataset_options": {"transform": "a:b"}}, "dataset_options.transform", "no option"),
        ({"script": "a.py", "dataset": "digits"}, "dataset", "has no effect on a script"),
        ({"script": "a.py", **options(inputs="x")}, "dataset_options", "has no effect on a script"),
    ],
)
def test_refusals(document: dict[str, Any], field: str, said: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        convert_spec(document)
    assert refused.value.field == field
    assert said in refused.value.detail


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("s.yaml", "dataset: {mix: {wiki@3: 0.7, 2024: 3e-1}}"),
        ("s.toml", '[dataset.mix]\n"wiki@3" = 0.7\n2024 = 0.3'),
    ],
)
def test_a_mix_in_a_file(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert convert_spec(read_spec(str(tmp_path / name))).dataset == Mix(
        {"wiki@3": 0.7, "2024": 0.3}
    )


@pytest.mark.parametrize(
    ("document", "is_new"),
    [
        ({"dataset": "wiki"}, True),
        ({"dataset": "wiki@3", "script": "a.py"}, True),
        ({"entrypoint": "a:B", **mix(wiki=1)}, True),
        ({"entrypoint": "a:B", "dataset": "wiki@3", "dataset_options": {"inputs": 1}}, False),
        ({"entrypoint": "a:B", "dataset": "w" * 63 + "@1"}, True),
        ({"dataset": "digits"}, False),
    ],
)
def test_only_what_older_nodes_would_misread_needs_the_level(
    document: dict[str, Any], is_new: bool
) -> None:
    assert levels.beyond(6, convert_spec(document)) == ("dataset" if is_new else None)
    assert levels.beyond(7, convert_spec(document)) is None
