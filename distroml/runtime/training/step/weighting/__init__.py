"""How much each part of a batch counts in its loss: by its samples, or by its tokens where the loss is a mean over those."""
