"""The ``huggingface`` section of a specification, with the argument names and defaults of Transformers, TRL and PEFT.

An argument that corresponds to another field of the job defaults to None. The module ``trainer_arguments`` sets that
field from it.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct

from distroml.spec.fields import Since

MAX_LABELS = 65_536
DEFAULT_MAX_LENGTH = 1024
CAUSAL, MASKED, SEQ2SEQ, CLASSIFICATION = "causal_lm", "masked_lm", "seq2seq", "classification"

_Text = Annotated[str, Meta(min_length=1, max_length=4096)]
_Names = Annotated[tuple[_Text, ...], Meta(max_length=256)]
_Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]
_Index = Annotated[int, Meta(ge=0, le=1_000_000)]
_Fraction = Annotated[float, Meta(ge=0.0, lt=1.0)]
_Interval = _Count | Annotated[float, Meta(gt=0.0, le=1e9)]
_Amount = Annotated[float, Meta(ge=0.0, le=1e9)]


def _about(text: str) -> Meta:
    return Meta(description=text)


class Arguments(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Training arguments, named as in TrainingArguments and SFTConfig."""

    per_device_train_batch_size: Annotated[
        _Count | None, _about("micro-batch size of each worker; null: 8")
    ] = None
    gradient_accumulation_steps: Annotated[
        _Count | None, _about("micro-batches per worker and step; null: 1")
    ] = None
    num_train_epochs: Annotated[
        _Amount | None, _about("number of epochs, which may be fractional; null: 3")
    ] = None
    max_steps: Annotated[
        Annotated[int, Meta(ge=-1)] | None,
        _about("total number of steps; null or -1: determined by the epochs"),
    ] = None
    learning_rate: Annotated[
        _Amount | None, _about("peak learning rate; null: 2e-5 for causal_lm, else 5e-5")
    ] = None
    lr_scheduler_type: Annotated[str, _about("linear, cosine, constant, ...")] = "linear"
    lr_scheduler_kwargs: Annotated[
        Annotated[dict[_Text, int | float | _Text], Meta(max_length=16)],
        _about("extra arguments of the learning rate scheduler"),
    ] = {}
    warmup_steps: Annotated[
        _Amount, _about("number of warm-up steps; below 1: a fraction of all steps")
    ] = 0.0
    optim: Annotated[
        str | None,
        _about("an optimizer of Transformers, such as adamw_8bit; null: adamw_torch_fused"),
    ] = None
    weight_decay: Annotated[
        _Amount | None, _about("weight decay, not applied to biases and norms; null: 0")
    ] = None
    adam_beta1: Annotated[_Fraction, _about("Adam's decay rate for the first moment")] = 0.9
    adam_beta2: Annotated[_Fraction, _about("Adam's decay rate for the second moment")] = 0.999
    adam_epsilon: Annotated[
        _Fraction, _about("term added to Adam's denominator for numerical stability")
    ] = 1e-8
    max_grad_norm: Annotated[
        _Amount | None, _about("maximum gradient norm; 0: no clipping; null: 1")
    ] = None
    bf16: Annotated[bool | None, _about("sets precision")] = None
    fp16: Annotated[bool | None, _about("sets precision")] = None
    activation_checkpointing: Annotated[
        bool, _about("recompute activations in the backward pass to save memory")
    ] = False
    gradient_checkpointing: Annotated[bool, _about("alias of activation_checkpointing")] = False
    seed: Annotated[Annotated[int, Meta(ge=0)] | None, _about("sets seed")] = None
    dataloader_drop_last: Annotated[bool | None, _about("sets hyperparameters.drop_last")] = None
    eval_strategy: Annotated[
        str | None, _about("no, epoch or steps; null: as evaluate_on and eval_steps imply")
    ] = None
    eval_steps: Annotated[
        _Interval | None, _about("sets evaluate_every_n_steps; below 1: a share of all steps")
    ] = None
    per_device_eval_batch_size: Annotated[
        _Count, _about("evaluation batch size of each worker")
    ] = 8
    save_steps: Annotated[
        _Interval | None, _about("sets checkpointing.every_n_steps; below 1: a share of all steps")
    ] = None
    save_total_limit: Annotated[_Count | None, _about("sets checkpointing.keep_last")] = None
    max_length: Annotated[
        _Count | None,
        _about("number of tokens to which samples are truncated; null: the model's maximum"),
    ] = DEFAULT_MAX_LENGTH
    dataset_text_field: Annotated[
        _Text | None, _about("alias of dataset_options.inputs; null: detected from the samples")
    ] = None
    assistant_only_loss: Annotated[
        bool, _about("causal_lm: compute the loss only on the assistant's responses in a chat")
    ] = False
    completion_only_loss: Annotated[
        bool | None,
        _about("causal_lm: exclude prompts from the loss; null: true for samples with a prompt"),
    ] = None
    chat_template_path: Annotated[
        _Text | None,
        _about(
            "causal_lm: a Jinja file on the nodes, or a model whose template and tokens are taken; null: the tokenizer's template"
        ),
    ] = None
    eos_token: Annotated[
        _Text | None, _about("causal_lm: end-of-sequence token; null: the tokenizer's")
    ] = None
    pad_token: Annotated[
        _Text | None, _about("padding token; null: the tokenizer's, or else its eos_token")
    ] = None
    mlm_probability: Annotated[
        float, Meta(gt=0.0, le=1.0, description="masked_lm: share of the tokens to predict")
    ] = 0.15
    source_prefix: Annotated[
        str, Meta(max_length=4096, description="seq2seq: prefix added to each input")
    ] = ""
    max_target_length: Annotated[
        _Count | None,
        _about("seq2seq: number of tokens to which targets are truncated; null: max_length"),
    ] = None
    optim_args: Annotated[
        _Text | None, _about("further options of optim, such as 'rank=64, scale=0.25'"), Since(17)
    ] = None
    optim_target_modules: Annotated[
        _Names | _Text | None,
        _about(
            "the layers that GaLore or APOLLO projects: names, a regular expression, or all-linear"
        ),
        Since(17),
    ] = None
    warmup_ratio: Annotated[
        float, Meta(ge=0.0, le=1.0, description="share of all steps that warm up"), Since(17)
    ] = 0.0
    val_set_size: Annotated[
        _Amount,
        _about("samples of the dataset that are held out for evaluation; below 1: their share"),
        Since(17),
    ] = 0.0
    evals_per_epoch: Annotated[
        _Count | None,
        _about("number of evenly spaced evaluations per epoch; replaces eval_steps"),
        Since(17),
    ] = None
    saves_per_epoch: Annotated[
        _Count | None,
        _about("number of evenly spaced checkpoints per epoch; replaces save_steps"),
        Since(17),
    ] = None
    save_strategy: Annotated[
        str | None,
        _about("steps, epoch, best or no; the final state is always saved; null: steps"),
        Since(17),
    ] = None
    load_best_model_at_end: Annotated[
        bool | None,
        _about("keep the checkpoint that evaluates best, and export it by default"),
        Since(17),
    ] = None
    metric_for_best_model: Annotated[
        _Text | None,
        _about("loss, perplexity or accuracy, with or without eval_; null: loss"),
        Since(17),
    ] = None
    greater_is_better: Annotated[
        bool | None,
        _about("whether a higher metric_for_best_model is better; null: true for accuracy"),
        Since(17),
    ] = None
    chat_template: Annotated[
        _Text | None, _about("causal_lm: a template by name, such as chatml or qwen3"), Since(17)
    ] = None
    added_tokens: Annotated[
        _Names, _about("causal_lm: special tokens to add if the vocabulary lacks them"), Since(17)
    ] = ()
    dataset_format: Annotated[
        str | None,
        _about(
            "causal_lm: alpaca (uses Alpaca's prompt) or alpaca_chat (uses the chat template); null: detected "
            "from the samples"
        ),
        Since(17),
    ] = None

    @property
    def keeps_best(self) -> bool:
        """Whether these arguments request retaining the checkpoint with the best evaluation."""
        return bool(
            self.load_best_model_at_end
            or self.metric_for_best_model
            or self.save_strategy == "best"
        )


class Lora(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Settings of a LoRA adapter, named as in LoraConfig."""

    r: Annotated[_Count, _about("rank of the LoRA matrices")] = 8
    lora_alpha: Annotated[
        float, Meta(gt=0.0, le=1e9, description="the update is scaled by lora_alpha / r")
    ] = 8.0
    lora_dropout: Annotated[
        _Fraction, _about("dropout probability for the input of LoRA layers")
    ] = 0.0
    target_modules: Annotated[
        _Names | _Text | None,
        _about(
            "modules to adapt: name suffixes, a regular expression, or all-linear; null: the model's defaults"
        ),
    ] = None
    exclude_modules: Annotated[_Names | _Text | None, _about("modules not to adapt")] = None
    modules_to_save: Annotated[
        _Names, _about("modules that are trained in full; a new head always is")
    ] = ()
    bias: Annotated[str, _about("biases that are trained: none, all or lora_only")] = "none"
    use_rslora: Annotated[bool, _about("scale by lora_alpha / sqrt(r)")] = False
    use_dora: Annotated[
        bool, _about("use DoRA, which learns magnitude and direction separately")
    ] = False
    target_parameters: Annotated[
        _Names | None,
        _about("parameters to adapt directly, such as the weights of experts"),
        Since(17),
    ] = None
    layers_to_transform: Annotated[
        Annotated[tuple[_Index, ...], Meta(min_length=1, max_length=1024)] | _Index | None,
        _about("indexes of the layers to adapt; null: all"),
        Since(17),
    ] = None
    layers_pattern: Annotated[
        _Names | _Text | None,
        _about("name of the module list that layers_to_transform indexes"),
        Since(17),
    ] = None
    rank_pattern: Annotated[
        Annotated[dict[_Text, _Count], Meta(max_length=256)] | None,
        _about("overrides of r, keyed by regular expressions that match the end of module names"),
        Since(17),
    ] = None
    alpha_pattern: Annotated[
        Annotated[dict[_Text, _Amount], Meta(max_length=256)] | None,
        _about("overrides of lora_alpha, keyed like rank_pattern"),
        Since(17),
    ] = None
    init_lora_weights: Annotated[bool | _Text, _about("true or gaussian"), Since(17)] = True


class Quantization(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Quantization of the base model, named as in BitsAndBytesConfig."""

    load_in_4bit: Annotated[bool, _about("quantize the frozen linear layers to 4 bits")] = False
    load_in_8bit: Annotated[bool, _about("quantize the frozen linear layers to 8 bits")] = False
    bnb_4bit_quant_type: Annotated[str, _about("fp4 or nf4")] = "fp4"
    bnb_4bit_use_double_quant: Annotated[bool, _about("quantize the scales too")] = False
    bnb_4bit_compute_dtype: Annotated[str, _about("float32, bfloat16 or float16")] = "float32"
    llm_int8_threshold: Annotated[
        _Amount, _about("outlier threshold above which activations are not quantized")
    ] = 6.0
    llm_int8_skip_modules: Annotated[
        _Names | None, _about("modules not to quantize, with either 4 or 8 bits; null: the head")
    ] = None


class HuggingFace(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """The model, task and settings of a Hugging Face fine-tune."""

    model: Annotated[
        _Text,
        _about("the model's name on the hub, or the absolute path of its folder on the nodes"),
    ]
    revision: Annotated[_Text | None, _about("branch, tag or commit; null: main")] = None
    task: Annotated[str, _about("causal_lm, masked_lm, seq2seq or classification")] = CAUSAL
    args: Arguments = Arguments()
    lora: Lora | None = None
    config: Annotated[
        Annotated[dict[_Text, Any], Meta(max_length=32)],
        _about("values that replace those of the model's config.json"),
    ] = {}
    dtype: Annotated[
        str,
        _about(
            "type of the frozen weights under a LoRA adapter: float32, or bfloat16 (requires bf16)"
        ),
    ] = "float32"
    labels: Annotated[
        Annotated[tuple[_Text, ...], Meta(max_length=MAX_LABELS)],
        _about("classification: the classes in their order; empty: those of the dataset"),
    ] = ()
    problem_type: Annotated[
        str | None,
        _about(
            "classification: single_label_classification, multi_label_classification or regression; null: by the labels"
        ),
    ] = None
    chat_date: Annotated[
        _Text | None,
        _about("causal_lm: the date that a chat template uses as today, such as 2026-01-31"),
    ] = None
    attn_implementation: Annotated[
        _Text | None,
        _about("eager, sdpa, flash_attention_2, ...; null: the choice of Transformers"),
        Since(17),
    ] = None
    quantization_config: Annotated[Quantization | None, Since(17)] = None

    @property
    def is_folder(self) -> bool:
        return self.model.startswith(("/", "~"))
