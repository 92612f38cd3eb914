"""Tiny pretrained models in folders, and samples for them."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, processors

from tests.runtime.datasets.tasks.chat_models import MARKED, said, write_model

VOCABULARY = 272
_ENCODER = {
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 32,
}
_WORDS = ("ab", "cat", "sat", "on", "a", "mat", "é")


def llama(folder: Path, *, seed: int = 0, template: Any = MARKED, **settings: Any) -> Path:
    """As many are: bfloat16, tied embeddings, a tokenizer that adds a BOS and has no pad token."""
    config = transformers.LlamaConfig(
        **{
            "vocab_size": VOCABULARY,
            "max_position_embeddings": 256,
            "tie_word_embeddings": True,
            **_ENCODER,
            **settings,
        }
    )
    model = _drawn(transformers.LlamaForCausalLM, config, seed).to(torch.bfloat16)
    model.generation_config.max_new_tokens = 7
    model.save_pretrained(folder)
    return _with_tokenizer(folder, "<s> $A", template, pad_token=None)


def bert(folder: Path, classes: tuple[str, ...] = ()) -> Path:
    """A masked model, which has no pooler; with ``classes`` a classifier."""
    config = transformers.BertConfig(
        vocab_size=VOCABULARY,
        hidden_dropout_prob=0,
        attention_probs_dropout_prob=0,
        max_position_embeddings=64,
        **_ENCODER,
    )
    kind = transformers.BertForMaskedLM
    if classes:
        kind, config.id2label = transformers.BertForSequenceClassification, dict(enumerate(classes))
    _drawn(kind, config).save_pretrained(folder)
    return _with_tokenizer(folder, "<s> $A </s>", None, mask_token="<turn>")


def flan(folder: Path) -> Path:
    """Its head differs from the embedding to which its configuration ties it."""
    config = transformers.T5Config(
        vocab_size=VOCABULARY, d_model=16, d_kv=8, d_ff=32, num_layers=1, num_heads=2, dropout_rate=0, eos_token_id=2,
        decoder_start_token_id=0, tie_word_embeddings=False,
    )  # fmt: skip
    model = _drawn(transformers.T5ForConditionalGeneration, config)
    model.lm_head.weight = torch.nn.Parameter(torch.randn_like(model.lm_head.weight) / 4)
    model.save_pretrained(folder)
    return _with_tokenizer(folder, "$A </s>", None)


def mixtral(folder: Path) -> Path:
    """The weights of its experts are parameters of one module, and no layers."""
    config = transformers.MixtralConfig(
        vocab_size=VOCABULARY, num_key_value_heads=2, num_local_experts=2, **_ENCODER
    )
    _drawn(transformers.MixtralForCausalLM, config).save_pretrained(folder)
    return _with_tokenizer(folder, "<s> $A", None)


def marian(folder: Path) -> Path:
    """Its file lacks the tables of positions, which are not learned."""
    config = transformers.MarianConfig(
        vocab_size=VOCABULARY, d_model=16, encoder_layers=1, decoder_layers=1, encoder_ffn_dim=16, decoder_ffn_dim=16,
        max_position_embeddings=64, pad_token_id=0, decoder_start_token_id=0,
    )  # fmt: skip
    _drawn(transformers.MarianMTModel, config).save_pretrained(folder)
    return _with_tokenizer(folder, "$A </s>", None)


def bart(folder: Path) -> Path:
    """Encoder, decoder and head have the weight of ``shared``, which itself is never called."""
    config = transformers.BartConfig(
        vocab_size=VOCABULARY, d_model=16, encoder_layers=1, decoder_layers=1, encoder_ffn_dim=16, decoder_ffn_dim=16,
        max_position_embeddings=64, pad_token_id=0,
    )  # fmt: skip
    _drawn(transformers.BartForConditionalGeneration, config).save_pretrained(folder)
    return _with_tokenizer(folder, "$A </s>", None)


def xlnet(folder: Path) -> Path:
    """Save a tiny XLNet, which attends to all tokens and classifies by the last position."""
    config = transformers.XLNetConfig(
        vocab_size=VOCABULARY, d_model=16, n_layer=1, n_head=2, d_inner=16
    )
    _drawn(transformers.XLNetLMHeadModel, config).save_pretrained(folder)
    return _with_tokenizer(folder, "$A </s>", None)


def gpt2(folder: Path) -> Path:
    """Its linear layers keep their weights transposed."""
    config = transformers.GPT2Config(
        vocab_size=VOCABULARY, n_embd=64, n_layer=1, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, bos_token_id=1,
        eos_token_id=2,
    )  # fmt: skip
    _drawn(transformers.GPT2LMHeadModel, config).save_pretrained(folder)
    return _with_tokenizer(folder, "<s> $A", None)


def multimodal(folder: Path, model_type: str, *, is_tied: bool = False) -> Path:
    """A language model within one that also sees pictures."""
    sizes = _ENCODER | {"hidden_size": 64, "intermediate_size": 64}
    text: dict[str, Any] = sizes | {
        "vocab_size": VOCABULARY,
        "num_key_value_heads": 2,
        "head_dim": 32,
        "pad_token_id": 0,
    }
    vision: dict[str, Any] = sizes | {"image_size": 8, "patch_size": 4}
    if model_type.startswith("qwen"):
        vision |= {
            "depth": 1,
            "num_heads": 2,
            "embed_dim": 16,
            "out_hidden_size": 64,
            "num_position_embeddings": 16,
        }
    if "_vl" in model_type:
        text["rope_scaling"] = {"rope_type": "default", "mrope_section": [4, 6, 6]}
    if "moe" in model_type:
        text |= {
            "num_experts": 2,
            "num_experts_per_tok": 1,
            "moe_intermediate_size": 8,
            "shared_expert_intermediate_size": 8,
        }
    if model_type.startswith("qwen3_5"):
        text["layer_types"] = ["linear_attention", "full_attention"]
        text |= {
            "linear_key_head_dim": 32,
            "linear_value_head_dim": 32,
            "linear_num_key_heads": 2,
            "linear_num_value_heads": 2,
        }
    if model_type in ("llama4", "mllama"):
        text |= {"intermediate_size_mlp": 64, "num_local_experts": 2, "cross_attention_layers": [1]}
        vision |= {
            "vision_output_dim": 64,
            "projector_input_dim": 64,
            "projector_output_dim": 64,
            "num_global_layers": 1,
        }
    ties = {"tie_word_embeddings": is_tied}
    config = transformers.AutoConfig.for_model(
        model_type, text_config=text | ties, vision_config=vision, **ties
    )
    _drawn(transformers.AutoModelForImageTextToText.from_config, config).save_pretrained(folder)
    return _with_tokenizer(folder, "<s> $A", MARKED)


def _drawn(kind: Any, config: Any, seed: int = 0) -> Any:
    """Biases and norms too, so that it shows whether they decay."""
    torch.manual_seed(seed)
    model = kind(config)
    for parameter in model.parameters():
        parameter.data += torch.randn_like(parameter) / 10
    return model


def _with_tokenizer(folder: Path, single: str, template: Any, **settings: Any) -> Path:
    write_model(folder, template, tokenizer_class="PreTrainedTokenizerFast", **settings)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    special = [("<s>", 1), ("</s>", 2)]
    tokenizer.post_processor = processors.TemplateProcessing(
        single, f"{single} $B:1 </s>:1", special
    )
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def texts(count: int, seed: int = 0) -> list[str]:
    """Return random texts of very different lengths."""
    draw = random.Random(seed)
    return [" ".join(draw.choices(_WORDS, k=draw.choice((1, 2, 9)))) for _ in range(count)]


def chats(count: int) -> list[dict[str, Any]]:
    turns = zip(*(texts(count, seed) for seed in range(4)), strict=True)
    return [{"messages": said(*one[: 4 if at % 3 else 2])} for at, one in enumerate(turns)]
