"""Exports a checkpoint as a ``from_pretrained`` directory, with the pretrained model's class and files."""

from __future__ import annotations

import copy
import json
import tempfile
import warnings
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import peft
import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.runtime.checkpoint.format.manifest import (
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.training.frameworks.huggingface import model as models
from distroml.runtime.training.frameworks.huggingface.optimizers import schedule_free
from distroml.runtime.training.frameworks.huggingface.weights import (
    base_files,
    companions,
    frozen_base,
    multimodal,
    quantization,
    source,
)
from distroml.runtime.training.frameworks.huggingface.weights.companions import ADAPTER_CONFIG
from distroml.runtime.training.frameworks.huggingface.weights.origin import Origin
from distroml.runtime.training.state.initialization.pretrained.hugging_face import is_version_4
from distroml.runtime.training.state.values.plain_values import from_plain
from distroml.spec.frameworks.exports import Export
from distroml.spec.frameworks.fine_tunes.optimizer_checks import is_schedule_free
from distroml.spec.frameworks.huggingface_section import HuggingFace

BASE: Final = "base"
"""The subdirectory for the base's config.json. At the top level it would make a LoRA adapter look like a model."""
_CONFIG: Final = "config.json"


def export(request: Export) -> None:
    """Write the exported model or LoRA adapter. Raise ``InvalidRequest`` if options or checkpoint do not fit."""
    section = request.spec.huggingface
    assert section is not None
    if request.merge and section.lora is None:
        raise InvalidRequest("--merge is for a job with huggingface.lora.", field="--merge")
    transformers.logging.disable_progress_bar()
    with warnings.catch_warnings():
        # PEFT warns about the temporary folder's name, and about tied weights, which the export unties.
        warnings.filterwarnings("ignore", module="peft")
        _export(request, section)


def _export(request: Export, section: HuggingFace) -> None:
    tensors = load_file(request.weights)
    with safe_open(request.weights, "pt") as file:
        values = json.loads(file.metadata()["values"])
    state = from_plain(values["carried"]["companions"], tensors)
    files, originals = base_files.split(companions.unpacked(state["files"]))
    weights = {
        name: tensor
        for name, tensor in tensors.items()
        if not name.startswith((VALUES_PREFIX, OPTIMIZER_PREFIX, STRATEGY_PREFIX))
    }
    config, lora = _configurations(files)
    origin = Origin(section, state, originals, may_be_part=multimodal.may_be_part(config))
    files = base_files.completed(files, origin.files, section.args)

    if _CONFIG in origin.files:
        config = multimodal.config_around(config, origin.files[_CONFIG])
    model = models.empty_model(section, config)
    outer = multimodal.around(model, config)
    if is_quantized := quantization.CONFIG_FILE in files:
        quantization.quantize_like_checkpoint(model, files[quantization.CONFIG_FILE], weights)
    if lora is not None:
        model = models.with_lora(model, copy.deepcopy(lora))
    frozen = frozen_base.frozen_names(model)
    _assign(model, weights)
    if is_schedule_free(section):
        schedule_free.apply_average(model, tensors, values)
    if lora is not None and not request.merge:
        _check_base(section, model, frozen)
        _write_adapter(
            model, outer, files, request.output, getattr(torch, request.dtype or "float32")
        )
        return
    if is_quantized:
        # The sum is not quantized again, which would round most of the LoRA away.
        plain = models.with_lora(models.empty_model(section, config), lora)
        _assign(plain, quantization.dequantized(model, weights))
        model = plain
    if lora is not None:
        model = _merged(model)
    model, unused = (model, {}) if outer is None else _put_into(outer, model, origin)
    _write_whole(
        model, unused, files, request.output, getattr(torch, request.dtype or section.dtype)
    )


def _configurations(files: Mapping[str, bytes]) -> tuple[Any, Any]:
    """Return the configuration of the trained model, and that of its LoRA or None."""
    with tempfile.TemporaryDirectory() as scratch:
        companions.write(files, Path(scratch))
        config = transformers.AutoConfig.from_pretrained(scratch, trust_remote_code=False)
        if ADAPTER_CONFIG not in files:
            return config, None
        lora = peft.LoraConfig.from_pretrained(scratch)
    lora.inference_mode = False  # so that it shows what was trained
    return config, lora


def _put_into(
    outer: multimodal.Multimodal, trained: Any, origin: Origin
) -> tuple[Any, dict[str, Tensor]]:
    """Return the multimodal model with the trained language model in it, and the base's tensors that Transformers does not use."""
    if (folder := origin.weights_folder()) is None:
        return trained, {}
    others, unused = outer.other_weights(folder)
    own = {outer.renamed(name): tensor for name, tensor in trained.state_dict().items()}
    _assign(outer.model, others | own)
    return outer.model, unused


def _check_base(section: HuggingFace, model: Any, frozen: list[str]) -> None:
    """Raise ``InvalidRequest`` if the local copy of the LoRA adapter's base model has different weights."""
    if (folder := source.at_hand(section, model.active_peft_config.revision)) is None:
        return
    try:
        name = frozen_base.first_difference(model, frozen, model.state_dict(), folder)
    except InvalidSpec:
        return  # such as a cache with only the tokenizer
    if name is not None:
        raise InvalidRequest(
            f"The LoRA was trained on other weights than {folder} has, first in {name}, so its adapter would be wrong there. "
            "Export with --merge, which takes the base from the checkpoint, or restore that folder.",
            field="--merge",
        )


def _assign(model: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Assign tensors to a model on the meta device. Weights stay tied unless they differ, as in Flan-T5."""
    own = model.state_dict(keep_vars=True)
    stored = {own[name]: tensors[name] for name in reversed(own) if name in tensors}
    unfit = [
        name
        for name, tensor in own.items()
        if tensor not in stored or stored[tensor].shape != tensor.shape
    ]
    if unfit := unfit + sorted(tensors.keys() - own.keys()):
        raise InvalidRequest(
            f"The checkpoint does not fit the model that Transformers {transformers.__version__} builds here, first in "
            f"{unfit[0]}. Install the versions of transformers and peft that the nodes have."
        )
    assigned: dict[Tensor, Tensor] = {}
    for name, empty in own.items():
        value = tensors.get(name, stored[empty])
        if empty in assigned and torch.equal(assigned[empty], value):
            value = assigned[empty]
        elif isinstance(empty, nn.Parameter):
            value = nn.Parameter(value, requires_grad=False)
        assigned.setdefault(empty, value)
        _put(model, name, value)


def _put(model: nn.Module, name: str, value: Tensor) -> None:
    holder, _, leaf = name.rpartition(".")
    setattr(model.get_submodule(holder), leaf, value)


def _merged(model: Any) -> Any:
    for module in model.modules():
        if isinstance(module, peft.tuners.lora.LoraLayer):
            # Copy the weight, so that weights tied to it do not get the LoRA update. Use float32 to round only once.
            base, name = module.get_base_layer(), getattr(module, "parameter_name", "weight")
            weight = getattr(base, name).to(torch.float32, copy=True)
            setattr(base, name, nn.Parameter(weight, requires_grad=False))
    settings = copy.deepcopy(vars(model.config))
    merged = model.merge_and_unload(safe_merge=True)
    # Undo PEFT's changes to the weight-tying settings, in place because the inner models share this config.
    vars(merged.config).update(settings)
    return merged


def _write_whole(
    model: Any,
    unused: Mapping[str, Tensor],
    files: Mapping[str, bytes],
    output: Path,
    dtype: torch.dtype,
) -> None:
    for parameter in model.parameters():
        parameter.data = _cast(parameter.data, dtype)
    _declare_ties(model)
    if is_version_4():
        _refuse_lost_ties(model)
    else:
        _part_from_lost_sources(model)
    # ``auto_map`` refers to code in the base's repository, which training did not use and the export omits.
    vars(model.config).pop("auto_map", None)
    more = {name: _cast(tensor, dtype) for name, tensor in unused.items()}
    model.save_pretrained(output, state_dict=model.state_dict() | more)
    companions.write(files, output, without=(_CONFIG, ADAPTER_CONFIG, quantization.CONFIG_FILE))


def _declare_ties(model: Any) -> None:
    """Clear ``tie_word_embeddings`` if the head is no longer tied, since other loaders rely on the config.

    Encoder-decoder models are skipped, because the setting has additional effects there.
    """
    head, config = model.get_output_embeddings(), model.config
    if (
        head is None
        or head.weight is model.get_input_embeddings().weight
        or config.is_encoder_decoder
    ):
        return
    config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    seen: set[Tensor] = set()
    # Now nothing is tied when it is loaded, not even BERT's two biases, so the file needs each.
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        if parameter in seen:
            _put(model, name, nn.Parameter(parameter.clone(), requires_grad=False))
        seen.add(parameter)


def _part_from_lost_sources(model: Any) -> None:
    """Untie weights that no longer match their declared source, so that each is saved separately.

    A file stores one of several tied weights, and the loader ties the rest to their declared source. That would be
    wrong after, for example, merging a LoRA adapter into BART's ``shared``.
    """
    own = model.state_dict(keep_vars=True)
    holders = Counter(own.values())
    for name, to in model.get_expanded_tied_weights_keys(all_submodels=True).items():
        if own[name] is not own[to] and holders[own[name]] > 1:
            _put(model, name, nn.Parameter(own[name].clone(), requires_grad=False))


def _refuse_lost_ties(model: Any) -> None:
    """Raise ``InvalidRequest`` if two weights differ that Transformers 4 would tie when it loads the model."""
    with torch.device("meta"):
        as_loaded = type(model)(copy.deepcopy(model.config))
    own = model.state_dict(keep_vars=True)
    firsts: dict[Tensor, str] = {}
    for name, parameter in as_loaded.named_parameters(remove_duplicate=False):
        first = firsts.setdefault(parameter, name)
        if own[name] is not own[first] and not torch.equal(own[name], own[first]):
            raise InvalidRequest(
                f"{name} differs from {first}, and Transformers {transformers.__version__} would tie the two as it loads the "
                "model. Export a LoRA without --merge, or use Transformers 5 for the job."
            )


def _write_adapter(
    model: Any,
    outer: multimodal.Multimodal | None,
    files: Mapping[str, bytes],
    output: Path,
    dtype: torch.dtype,
) -> None:
    trained = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    if outer is not None:
        trained = outer.adapter_weights(trained)
        settings = json.loads(files[ADAPTER_CONFIG]) | outer.adapter_settings(model)
        files = {
            **files,
            ADAPTER_CONFIG: companions.adapter_json(settings).encode(),
            _CONFIG: outer.config.to_json_string().encode(),
        }
    companions.write(files, output, without=(_CONFIG,))
    companions.write({_CONFIG: files[_CONFIG]}, output / BASE)
    tensors = {name: _cast(tensor, dtype).clone() for name, tensor in trained.items()}
    save_file(tensors, output / "adapter_model.safetensors", {"format": "pt"})


def _cast(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    cast = tensor.to(dtype) if tensor.is_floating_point() else tensor
    if cast is not tensor and (cast.isinf() & tensor.isfinite()).any():
        raise InvalidRequest(
            f"Some weights are too large for {dtype}; use bfloat16 or float32.", field="--dtype"
        )
    return cast
