"""A small convolutional network for handwritten digits."""

import time

from torch import nn

import distroml

PRINT_EVERY_N_STEPS = 20


class Digits(distroml.FrameworkAdapter):
    def build_model(self, spec):
        channels = spec.model_options["channels"]
        return nn.Sequential(
            nn.Conv2d(3, channels, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(16 * channels, 10),
        )

    def train_step(self, state, batch, dist):
        if dist.rank == self.spec.model_options.get("slow_rank"):
            time.sleep(self.spec.model_options["delay_s"])  # on purpose: a straggler to be found
        images, labels = batch
        state.optimizer.zero_grad()
        scores = state.module(images)
        loss = nn.functional.cross_entropy(scores, labels)
        dist.backward(loss, train_accuracy=(scores.argmax(dim=1) == labels).float().mean())
        norm = dist.clip(5.0)
        state.optimizer.step()
        if (dist.step + 1) % PRINT_EVERY_N_STEPS == 0:
            print(f"epoch {dist.epoch} step {dist.step + 1}: loss of this shard {loss.item():.4f}")
        return state, {"grad_norm": norm}
