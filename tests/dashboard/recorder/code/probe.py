"""A linear classifier for handwritten digits. Its report has a bug, on purpose: a traceback to be shown."""

import argparse
import json
from pathlib import Path

import numpy as np

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.5)
parser.add_argument("--steps", type=int, default=80)
args = parser.parse_args()


def train(pixels, labels):
    weights, targets = np.zeros((pixels.shape[1], 10)), np.eye(10)[labels]
    history = ["step,loss,accuracy"]
    for step in range(1, args.steps + 1):
        odds = np.exp(pixels @ weights)
        shares = odds / odds.sum(axis=1, keepdims=True)
        loss = -np.log((shares * targets).sum(axis=1)).mean()
        accuracy = (shares.argmax(axis=1) == labels).mean()
        weights -= args.lr * pixels.T @ (shares - targets) / len(labels)
        print(f"step={step} loss={loss:.4f} accuracy={accuracy:.4f}", flush=True)
        history.append(f"{step},{loss:.4f},{accuracy:.4f}")
    Path("history.csv").write_text("\n".join(history) + "\n")
    return weights


def confusions(labels, guesses):
    counts = np.zeros((labels.max(), labels.max()), dtype=int)
    for label, guess in zip(labels, guesses, strict=True):
        counts[label, guess] += 1
    return counts


Path("config.json").write_text(json.dumps(vars(args), indent=2) + "\n")
digits = np.load("digits.npz")
pixels, labels = digits["pixels"] / 16, digits["labels"]
weights = train(pixels, labels)
print(confusions(labels, (pixels @ weights).argmax(axis=1)))
