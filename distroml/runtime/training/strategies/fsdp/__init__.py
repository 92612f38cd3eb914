"""The machinery of ``fsdp`` and ``hsdp``: a model whose parameters are whole only while their module computes."""
