"""Specification support for other frameworks and tools: their options, exports, launchers and containers."""
