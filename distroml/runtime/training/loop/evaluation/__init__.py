"""Evaluation between steps: undoing its side effects, early stopping and the best checkpoints."""
