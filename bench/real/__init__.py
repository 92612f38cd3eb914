"""A pretrained model, and hosts with a slow link between them: the figures of the README."""
