"""``FrameworkAdapter``, the interface that users implement, with its default evaluation and data."""


def __getattr__(name: str) -> type:
    """Resolve ``FrameworkAdapter`` for pickles that refer to this module; see ``distroml._moved``."""
    if name != "FrameworkAdapter":
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    from distroml.runtime.training.adapter.base import FrameworkAdapter

    return FrameworkAdapter
