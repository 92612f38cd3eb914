"""The parts of ``weights_file``: from the tensors of a file to those of a model that was built otherwise."""
