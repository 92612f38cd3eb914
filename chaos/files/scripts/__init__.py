"""The modules that a composed script imports. They are copied beside it, so none imports another, or this package."""
