"""Stateless graphs equivalent to ``model.train_step``, whose results can be summed over micro-batches."""
