"""A step's samples are told apart, whatever batches they come in."""

import torch
from torch.utils.data import DataLoader

from distroml.runtime.script.inside.state.resizes import samples
from distroml.runtime.script.inside.state.resizes.samples import Trail, samples_of


def padded(*rows):
    width = max(map(len, rows))

    def filled(value, parts):
        return torch.tensor([[*part, *[value] * (width - len(part))] for part in parts])

    mask = filled(0, [[1] * len(row) for row in rows])
    return {"input_ids": filled(9, rows), "labels": filled(-100, rows), "attention_mask": mask}


def test_a_digest_does_not_depend_on_the_padding_of_its_batch():
    short, long, other = [4, 5], [1, 2, 3, 7], [4, 6]
    alone, together = samples_of(padded(short)), samples_of(padded(long, short, other))
    assert (alone.size, together.size) == (1, 3)
    assert together.contents.index(alone.contents[0]) == 1
    assert len({*together.contents}) == 3


def test_a_digest_does_not_depend_on_the_row_of_its_sample():
    images, names = torch.rand(6, 3, 20, 20), [*"abcdef"]
    whole = samples_of((images, names)).contents
    assert samples_of((images[1::2], names[1::2])).contents == whole[1::2]
    assert len({*whole}) == 6


def test_a_batch_without_rows_is_counted_by_its_indices():
    assert samples_of(object(), (3, 1)) == (2, (3, 1), ())


def reading(count, held=0):
    """Return the trail of a loader with 5 batches of 2, and a function that gives it batches."""
    loader, numbers = DataLoader(range(9), 2), iter(range(1, count + 1))
    trail, batches = Trail(lambda: loader, lambda: held), iter(loader)

    def step(batch_count):
        for _ in range(batch_count):
            batch = next(batches)
            trail.add(next(numbers), batch, tuple(batch.tolist()))
        trail.end_step()
        return trail.step

    return trail, step


def test_a_step_has_its_accumulated_batches_but_not_those_fetched_ahead():
    _, step = reading(3, held=1)
    assert step(3)[:3] == (samples_of(torch.arange(4), (0, 1, 2, 3)), (0, 2), 4)


def test_the_step_before_stands_for_one_that_ends_an_epoch():
    _, step = reading(5)
    step(2)
    usual, last = step(2), step(1)
    assert last == usual._replace(age=1)
    assert (usual.is_usual, last.is_usual) == (True, False)


def test_a_step_after_a_peek_at_the_loader_tells_how_far_its_pass_has_come():
    trail, step = reading(1)
    trail.add(1, None, (0, 1))
    after_peek = step(1)
    assert (after_peek.batches, after_peek.begun) == (None, 1)


def test_a_step_is_taken_again_only_if_all_its_batches_were_read():
    trail, _ = reading(0)
    for first, expected in ((1, None), (2, (2, 3))):
        for number in (3, 4):
            trail.add(number, None, (number - 1,))
        step = trail.take_again(first, 4)
        assert (step and step.samples.indices) == expected


def test_the_training_s_loader_counts_before_an_evaluation_s_and_the_model_s_inputs(monkeypatch):
    monkeypatch.setattr(samples, "_trails", {})
    inputs = samples.ModelInputs()
    for _ in range(3):
        inputs.note((torch.ones(2, 3),))
        inputs.end_step()
    assert samples.main_trail() is inputs
    (_, evaluate), (training, train) = reading(5), reading(2)
    train(1), train(1), evaluate(5)
    assert samples.main_trail() is training
