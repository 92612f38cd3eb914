"""An adapter whose loss depends on a variable in a closure, and whose checkpoints are in the stored archives."""

import torch

import distroml


def counter():
    count = 0

    def next_count():
        nonlocal count
        count += 1
        return count

    return next_count


class Adapter(distroml.FrameworkAdapter):
    def build_model(self, spec):
        self.next_count = counter()
        return torch.nn.Linear(3, 1)

    def build_dataset(self, spec):
        return torch.utils.data.TensorDataset(torch.sin(torch.arange(768.0)).view(256, 3))

    def train_step(self, state, batch, dist):
        loss = (state.module(batch[0]) - self.next_count()).square().mean()
        state.optimizer.zero_grad()
        dist.backward(loss)
        state.optimizer.step()
        return state, {"loss": loss}

    def evaluate(self, state, dist):
        return {"eval_loss": state.model.weight.sum().item()}
