"""More programs like those of ``shapes.py``: with ``distroml.steps``, and with hooks that training registers."""

import os
import random

import numpy as np
import shapes
import torch
import torch.distributed as dist
from shapes import BATCHES, EPOCHS, SIZE, Samples, Trainer
from torch.utils.data import DataLoader

import distroml

END = EPOCHS * BATCHES
PERSISTENT = {"num_workers": 1, "persistent_workers": True}


class Wrapper:
    def __init__(self, loader):
        self.loader, self.sampler = loader, loader.sampler

    def __iter__(self):
        return ((inputs * 2, targets) for inputs, targets in self.loader)


def flat(trainer, first=0, loader=None):
    for step, batch in distroml.steps(first, END, batches=loader or trainer.loader):
        trainer.train(batch)
        if step % 5 == 4:
            trainer.evaluate(step)
    return trainer


def wrapped_persistent_loaders():
    trainer = Trainer(**PERSISTENT)
    trainer.validation = Wrapper(trainer.validation)
    return flat(trainer, loader=Wrapper(trainer.loader))


def begins_within_an_epoch():
    return flat(Trainer(), first=3)


def begins_within_an_epoch_of_persistent_workers():
    trainer, generator = Trainer(), torch.Generator().manual_seed(3)
    loader = DataLoader(Samples(4 * SIZE), SIZE, shuffle=True, generator=generator, **PERSISTENT)
    return flat(trainer, first=6, loader=loader)


def sets_its_own_epochs():
    trainer = Trainer()
    trainer.sampler.set_epoch(40)
    for step, batch in distroml.steps(END, batches=trainer.loader):
        trainer.train(batch)
        if step == BATCHES + 1:
            trainer.sampler.set_epoch(70)
    return trainer


def one_loop_in_each_round_of_while():
    """Nothing on its stack tells the rounds apart, and its own save is exact."""
    trainer = Trainer()
    if os.path.exists(save := f"last {dist.get_rank()}.pt"):
        trainer.step, trainer.results, weights, moments = torch.load(save)
        trainer.model.load_state_dict(weights)
        trainer.optimizer.load_state_dict(moments)
    while trainer.step < END:
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(trainer.step)
        trainer.sampler.set_epoch(trainer.step)
        for _, batch in distroml.steps(BATCHES, batches=trainer.loader):
            trainer.train(batch)
        state = trainer.model.state_dict(), trainer.optimizer.state_dict()
        torch.save((trainer.step, trainer.results, *state), save)
        dist.barrier()
        shapes.may_die("evaluation", trainer.step // BATCHES)
        dist.barrier()
    return trainer


def damp(trainer):
    return trainer.model.module[0].register_forward_hook(lambda layer, inputs, output: output / 2)


def hook_from_a_step():
    trainer = Trainer()
    for step, batch in distroml.steps(END, batches=trainer.loader):
        if step == 3:
            damp(trainer)
        trainer.train(batch)
    return trainer


def hook_from_an_earlier_epoch():
    trainer = Trainer()
    for epoch in distroml.epochs(range(EPOCHS)):
        if epoch == 1:
            damp(trainer)
        for batch in distroml.batches(trainer.loader):
            trainer.train(batch)
    return trainer


def hook_within_each_epoch():
    trainer = Trainer()
    for _ in distroml.epochs(range(EPOCHS)):
        with damp(trainer):
            for batch in distroml.batches(trainer.loader):
                trainer.train(batch)
    return trainer


def captures_outputs():
    """Transformers registers its hooks when outputs are first asked for, and remembers that in a flag."""
    import transformers

    trainer = Trainer()
    config = transformers.LlamaConfig(
        vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=2
    )
    trainer.model = transformers.LlamaModel(config)
    trainer.optimizer = torch.optim.Adam(trainer.model.parameters(), 0.01)
    for _ in distroml.steps(END):
        outputs = trainer.model(torch.randint(8, (2, 3)), output_hidden_states=True)
        sum(state.square().mean() for state in outputs.hidden_states).backward()
        trainer.update()
    return trainer


if __name__ == "__main__":
    vars(shapes).update({name: value for name, value in globals().items() if callable(value)})
    shapes.main()
