"""The model and data of all scripts here."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

EPOCHS, STEPS_PER_EPOCH, BATCH_SIZE, RANKS = 3, 10, 8, 2


def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))


def dataset():
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(STEPS_PER_EPOCH * BATCH_SIZE * RANKS, 16, generator=generator)
    return TensorDataset(inputs, inputs[:, :4].argmax(dim=1))
