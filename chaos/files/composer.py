"""Turns a plan into the source of a training script, and of the installed package that it imports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from chaos.files.catalog import WRITERS, Shape
from chaos.files.plans import EPOCH, STEPS, Loop, Moment, Output, Place, Plan, Series

PACKAGE = "teamlib"
SITE = "CHAOS_SITE"
"""The variable with the folder that holds the working directory and the volumes."""
BEFORE, AFTER = -1, STEPS
"""The steps that writers are told before and after the loop."""
_SPELLED = {Place.WORK: "", Place.OUT: "out/", Place.LINKED: "linked/"}
_CONSTANTS = ['RANK = int(os.environ["RANK"])', f'SITE = os.environ["{SITE}"]']
_MODEL = ["torch.manual_seed(0)", "model = torch.nn.Linear(4, 1)"]
_SGD = "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)"
_DESCENT = '''

class Descent(torch.optim.Optimizer):
    """An optimizer that does not import torch's compiler, which would double the time of a start."""

    def add_param_group(self, group):
        self.param_groups.append(group)

    def step(self):
        for weight in self.param_groups[0]["params"]:
            dist.all_reduce(weight.grad)
            weight.data -= 0.01 * weight.grad

    def zero_grad(self):
        for weight in self.param_groups[0]["params"]:
            weight.grad = None


optimizer = Descent(model.parameters(), {})'''


def package(plan: Plan) -> str:
    """Return the source of the package, which writes while it is imported."""
    head = ['"""A package that is installed beside the script."""', "", "import os", ""]
    head += [f"from {PACKAGE} import formats, streams, updates", "", *_CONSTANTS]
    return "\n".join([*head, *_early(plan, Moment.IMPORT)]) + "\n"


def script(plan: Plan) -> str:
    """Return the source of the training script."""
    lines = [f'"""Seed {plan.seed}: {plan}."""', "", "import atexit", "import os", ""]
    lines += ["import torch", "import torch.distributed as dist"]
    if plan.loop is Loop.IN_PLACE:
        lines += ["from accelerate import Accelerator"]
    lines += ["", *["import distroml"] * (plan.loop is not Loop.UNMARKED), f"import {PACKAGE}"]
    lines += ["import formats, pace, rotations, streams, updates", "", *_CONSTANTS]
    lines += [*_early(plan, Moment.TOP), "", *_training(plan), "", *_early(plan, Moment.SETUP)]
    lines += [f"{series.name} = {_series(series)}" for series in plan.series]
    start = f"{plan.series[-1].name}.resume(formats.step_in)" if plan.resumes else "0"
    lines += [f"start = {start}", "dist.barrier()", 'pace.hold(start, "setup")', ""]
    lines += [*_loop(plan), "", *_late(plan), "dist.destroy_process_group()"]
    return "\n".join(lines) + "\n"


def _training(plan: Plan) -> list[str]:
    if plan.loop is Loop.IN_PLACE:
        return [
            "accelerator = Accelerator(cpu=True)",
            *_MODEL,
            _SGD,
            f"loader = torch.utils.data.DataLoader(torch.arange({EPOCH}).repeat_interleave({plan.ranks}))",
            "model, optimizer, loader = accelerator.prepare(model, optimizer, loader)",
        ]
    ddp = ["model = torch.nn.parallel.DistributedDataParallel(model)", _SGD]
    return ['dist.init_process_group("gloo")', *_MODEL, *(ddp if plan.uses_ddp else [_DESCENT])]


def _loop(plan: Plan) -> list[str]:
    every = f", every={plan.every}" if plan.every else ""
    loss = "model(torch.ones(4)).square().sum()"
    body = [
        'pace.hold(step, "step")',
        f"accelerator.backward({loss})" if plan.loop is Loop.IN_PLACE else f"{loss}.backward()",
        "optimizer.step()",
        "optimizer.zero_grad()",
        *_in_steps(output for output in plan.outputs if output.is_per_rank),
        "dist.barrier()  # while rank 0 is held, no other rank writes",
    ]
    of_first = list(_in_steps(output for output in plan.outputs if not output.is_per_rank))
    for series in plan.series:
        of_first += _at(series.steps, f"{series.name}.save(step)")
    body += _block("if RANK == 0:", of_first)
    if plan.loop is Loop.UNMARKED:
        return _block(f"for step in range(start, {STEPS}):", body)
    if plan.loop is Loop.BATCHES:
        return _block(f"for step in distroml.batches(range(start, {STEPS}){every}):", body)
    epochs, inner = f"range({STEPS // EPOCH}){every}", f"distroml.batches(range({EPOCH}))"
    if plan.loop is Loop.IN_PLACE:
        epochs, inner = f"0, {STEPS // EPOCH}", "loader"
    return _block(
        f"for epoch in distroml.epochs({epochs}):",
        _block(f"for batch in {inner}:", [f"step = {EPOCH} * epoch + int(batch)", *body]),
    )


def _early(plan: Plan, moment: Moment) -> Iterator[str]:
    for output in plan.outputs:
        if output.first is moment:
            writer = WRITERS[output.writer]
            is_stream = writer.shape is Shape.STREAM
            opening = f"{output.name} = {writer}({_path(output)})"
            yield from _on_its_ranks(output, opening if is_stream else _write(output, BEFORE))


def _in_steps(outputs: Iterable[Output]) -> Iterator[str]:
    for output in outputs:
        yield from _at(output.steps, _write(output, "step"))


def _late(plan: Plan) -> Iterator[str]:
    for output in plan.outputs:
        if WRITERS[output.writer].shape is Shape.STREAM:
            yield from _on_its_ranks(output, f"{_stream(output)}.close()")
        elif output.last is Moment.END:
            yield from _on_its_ranks(output, _write(output, AFTER))
        elif output.last is Moment.EXIT:
            yield from _on_its_ranks(output, f"atexit.register(lambda: {_write(output, AFTER)})")


def _write(output: Output, step: int | str) -> str:
    writer = WRITERS[output.writer]
    if writer.shape is Shape.STREAM:
        return f"{_stream(output)}.write({step})"
    if writer.shape is Shape.UPDATE:
        return f"{writer}({_path(output)}, {step})"
    return f'{writer}({_path(output)}, formats.content("{output.name}", {step}))'


def _series(series: Series) -> str:
    writer = WRITERS[series.writer]
    options = ["is_folder=True"] * series.is_folder + ["is_atomic=True"] * series.is_atomic
    arguments = [_spelled(series.place, series.name), f'"{writer.suffix}"', str(writer)]
    arguments += ["formats.content", "pace.hold", str(series.size), *options]
    return f'rotations.{series.rotation}({", ".join(arguments)}, tool="{series.tool}")'


def _stream(output: Output) -> str:
    return f"{PACKAGE}." * (output.first is Moment.IMPORT) + output.name


def _path(output: Output) -> str:
    return _spelled(output.place, output.file("{step}", "{RANK}"))


def _spelled(place: Place, name: str) -> str:
    path = _SPELLED.get(place, f"{{SITE}}/{place}/") + name
    return f'{"f" * ("{" in path)}"{path}"'


def _on_its_ranks(output: Output, statement: str) -> list[str]:
    return [statement] if output.is_per_rank else _block("if RANK == 0:", [statement])


def _at(steps: tuple[int, ...], statement: str) -> list[str]:
    if len(steps) == STEPS:
        return [statement]
    return _block(f"if step in {steps}:", [statement]) if steps else []


def _block(head: str, body: list[str]) -> list[str]:
    return [head, *(f"    {line}" for line in body)] if body else []
