"""A head that gets only the learned positions gives the model's own loss and gradients."""

import pytest
import torch
import transformers

from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start

pytestmark = pytest.mark.frameworks


@pytest.mark.parametrize("kind", ["llama", "gemma2", "granite"])
def test_loss_and_gradients_are_the_models_own(start, kind):
    """Gemma 2 caps its logits after the head, and Granite scales them."""
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=models.VOCABULARY, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, num_key_value_heads=2, final_logit_softcapping=0.1, logits_scaling=0.1,
    )  # fmt: skip
    model, samples = transformers.AutoModelForCausalLM.from_config(config), models.chats(3)
    adapter = start(samples, args={"assistant_only_loss": True})
    batch = adapter.collate(samples)
    outputs = adapter.forward(model, batch)
    assert outputs.logits.shape[:2].numel() < adapter.loss_count(batch) + len(samples)
    ours = adapter.loss(outputs, batch)
    own = model(batch["input_ids"], batch["attention_mask"], labels=batch["labels"].roll(1, 1)).loss
    gradients = [torch.autograd.grad(loss, list(model.parameters())) for loss in (ours, own)]
    torch.testing.assert_close((ours, gradients[0]), (own, gradients[1]))
