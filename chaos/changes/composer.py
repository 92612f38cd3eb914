"""The texts of a project: its script, inputs and library, and the arguments and variables of its command."""

from __future__ import annotations

import json
import random
from textwrap import indent

from chaos.changes.plans import Change, Script, Setting

SCRIPT, CONFIG, DATA, TABLE = "train.py", "config.json", "data.csv", "results.csv"
LOG, OPTIONS, WEIGHTS = "log.csv", "options.json", "final.pt"
LIBRARY = "featurelib"
RATE, TASK = "HEAD_RATE", "SLURM_ARRAY_TASK_ID"
SECRET = "made-up-secret-"
"""The beginning of every credential."""
OUTAGE = ".outage"
"""The suffix of a file beside the ticket of ``pace``. While it exists, the script's next step raises."""
UNTIL, SPLITS = "ORACLE_UNTIL", "ORACLE_SPLITS"
"""The variables that tell the oracle's script before which step it saves and exits, and how each rank splits the data."""
ROWS, COLUMNS = 24, 9


def arguments(script: Script, setting: Setting) -> list[str]:
    rate = 0.004 / (1 + setting.count(Change.RATE_ARGUMENT))
    words = ["--name", setting.name, "--out", setting.out, "--steps", str(setting.steps)]
    key = f"{SECRET}key-{setting.count(Change.TOKEN)}-31415926"
    return [SCRIPT, *words, "--lr", str(rate), *["--api-key", key] * script.has_key_argument]


def variables(setting: Setting) -> dict[str, str]:
    return {
        RATE: str(0.002 / (1 + setting.count(Change.RATE_VARIABLE))),
        TASK: str(setting.count(Change.TASK)),
        "SLURM_JOB_ID": str(7000 + setting.count(Change.JOB)),
        "HF_TOKEN": f"{SECRET}token-{setting.count(Change.TOKEN)}-27182818",
    }


def project(script: Script, setting: Setting, *, is_oracle: bool = False) -> dict[str, str]:
    """Return the files that the user writes, by their names."""
    dice = random.Random(0)
    rows = [[round(dice.gauss(0, 1), 3) for _ in range(COLUMNS)] for _ in range(ROWS)]
    for row in range(setting.count(Change.DATA)):
        rows[row][-1] += 1
    config = {"bias_rate": 0.01 / (1 + setting.count(Change.RATE_CONFIG)), "batch_size": 6}
    return {
        SCRIPT: _script(script, setting.count(Change.CODE), is_oracle=is_oracle),
        CONFIG: json.dumps(config, indent=2) + "\n",
        DATA: "".join(",".join(map(str, row)) + "\n" for row in rows),
    }


def library(setting: Setting) -> dict[str, str]:
    """Return the files of the installed library, by their paths."""
    major, minor = setting.count(Change.LIBRARY_VALUE), setting.count(Change.LIBRARY)
    version = f"{1 + major}.{minor}.{int(setting.lacks_class)}"
    name = "Average" if setting.lacks_class else "Meter"
    source = f'''__version__ = "{version}"


class {name}:
    def __init__(self):
        self.total, self.count = 0.0, 0

    def add(self, value):
        self.total, self.count = self.total + value, self.count + 1
        return self.total / self.count


def meter():
    return {name}()


def prepare(rows):
    return rows / {2 + major}


def loss(outputs, targets):
    return (outputs - targets).square().mean() * {1 + minor / 4}
'''
    info = f"{LIBRARY}-{version}.dist-info"
    files = {
        f"{LIBRARY}/__init__.py": source,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {LIBRARY}\nVersion: {version}\n",
        f"{info}/top_level.txt": f"{LIBRARY}\n",
    }
    return files | {f"{info}/RECORD": "".join(f"{path},,\n" for path in files)}


_SEARCHED = 'for old in sorted(out.glob("checkpoint-*.pt"))[:-2]:\n    os.remove(old)'
_LISTED = "kept.append(path)\nif len(kept) > 2:\n    os.remove(kept.pop(0))"
_LOAD = f"""
resume, done, until = Path(f"resume-{{rank}}.pt"), 0, int(os.environ["{UNTIL}"])
if resume.exists():
    saved = torch.load(resume)
    done, best = saved["done"], saved["best"]
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(optimizer.state_dict() | {{"state": saved["optimizer"]}})
    vars(meter).update(saved["meter"])
    torch.set_rng_state(saved["random"])
    kept = sorted(out.glob("checkpoint-*.pt"))
    for _ in range(done if scheduler else 0):
        scheduler.step()
"""
_SAVE = """
saved = {"done": until, "best": best, "meter": vars(meter), "random": torch.get_rng_state()}
torch.save(saved | {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}, resume)
"""


def _script(script: Script, edits: int, *, is_oracle: bool) -> str:
    """Return the script, which has checkpoint code only for the oracle.

    The data is indexed in the steps. A value that came from both the data and an unseeded split could not continue as
    in the first start after a correction.
    """
    dice = "SystemRandom()" if script.has_unseeded_split else "Random(rank)"
    split = (
        f"[0, 1, 2] + random.{dice}.sample(range(3, {ROWS}), 9)"  # with the rows that get corrected
    )
    stamp = 'datetime.now().strftime("%Y%m%d-%H%M%S-%f")'
    steps, mode = "distroml.batches(range(args.steps))", "w" if script.empties_log else "a"
    if is_oracle:
        split, stamp = f'json.loads(os.environ["{SPLITS}"])[rank]', '"20000101-000000-000000"'
        steps, mode = "range(done, until)", "a"
    helpers = "".join(f'def report_{number}():\n    print("edit {number}")\n\n\n' for number in range(edits))  # fmt: skip
    return f'''import argparse, hashlib, json, os, random
from datetime import datetime
from pathlib import Path

import torch
import torch.distributed as dist

import distroml
import {LIBRARY}
import pace

{helpers}parser = argparse.ArgumentParser()
parser.add_argument("--name")
parser.add_argument("--out")
parser.add_argument("--steps", type=int)
parser.add_argument("--lr", type=float)
parser.add_argument("--api-key", default="")
args = parser.parse_args()
token, job = os.environ["HF_TOKEN"], os.environ["SLURM_JOB_ID"]
root = {"Path(__file__).resolve().parent" if script.has_absolute_paths else "Path()"}
config = json.loads((root / "{CONFIG}").read_text())
with open(root / "{DATA}") as file:
    data = {LIBRARY}.prepare(torch.tensor([[float(cell) for cell in line.split(",")] for line in file]))

{'dist.init_process_group("gloo")' * (script.ranks > 1)}
rank, seed = int(os.environ["RANK"]), int(os.environ["{TASK}"])
torch.manual_seed(100 * seed + rank)
split = {split}
out = root / args.out{f" / {stamp}" * script.has_dated_folder}
if rank == 0:
    out.mkdir(parents=True, exist_ok=True)
    with open(out / "{OPTIONS}", "w") as file:
        json.dump({{name: value for name, value in vars(args).items() if name != "api_key"}} | config, file)
    log = open(out / "{LOG}", "{mode}")

model = torch.nn.Sequential(torch.nn.Linear(8, 640), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(640, 1))
network = {"torch.nn.parallel.DistributedDataParallel(model)" if script.ranks > 1 else "model"}
groups = [
    {{"params": [model[0].weight], "lr": args.lr}},
    {{"params": [model[3].weight], "lr": float(os.environ["{RATE}"])}},
    {{"params": [model[0].bias, model[3].bias], "lr": config["bias_rate"]}},
]
optimizer = torch.optim.AdamW(groups)
scheduler = {"torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)" if script.has_scheduler else None}
meter, best, kept = {LIBRARY}.meter(), float("inf"), []
{_LOAD * is_oracle}
pace.hold(0, pace.SETUP, json.dumps(split))
for step in {steps}:
    pace.hold(step, pace.STEP, hashlib.sha256((token + args.api_key).encode()).hexdigest())
    if rank == 0 and os.path.exists(os.environ[pace.TICKET] + "{OUTAGE}"):
        raise ConnectionError(f"the storage of job {{job}} does not answer")
    batch = data[split][torch.randperm(len(split))[: config["batch_size"]]]
    loss = {LIBRARY}.loss(network(batch[:, :-1]), batch[:, -1:])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if scheduler:
        scheduler.step()
    best, mean = min(best, loss.item()), meter.add(loss.item())
    if rank == 0:
        print(step, loss.item(), mean, best, *(group["lr"] for group in optimizer.param_groups), sep=",", file=log, flush=True)
    if rank == 0 and step % 3 == 0:
        with open(root / "{TABLE}", "a") as table:
            table.write(f"{{args.name}},{{step}},{{mean}}\\n")
    if rank == 0 and step % 2 == 0:
        path = out / f"checkpoint-{{step:03}}.pt"
        torch.save(model.state_dict(), path)
{indent(_LISTED if script.lists_checkpoints else _SEARCHED, " " * 8)}
{_SAVE * is_oracle}
if rank == 0{" and until == args.steps" * is_oracle}:
    torch.save(model.state_dict(), out / "{WEIGHTS}")
{"del network; dist.destroy_process_group()" * (script.ranks > 1)}
'''
