"""Weights the parts of a batch by their samples, or by their tokens if the loss is a mean over tokens."""
