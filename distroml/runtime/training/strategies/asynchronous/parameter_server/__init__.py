"""``parameter_server``: workers push gradients to ranks that hold the parameters."""
