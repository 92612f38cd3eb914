"""The cost of training without a failure under ``distroml-run`` with every default, beside torchrun."""
