"""For each task: how samples become a batch, and what its loss is."""
