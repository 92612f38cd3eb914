"""Scripts in the manner of well-known ones (`code`), on real nodes: killed in the middle, they end as they do under torchrun.

The parts that run a script are tested in `tests/runtime/script`.
"""
