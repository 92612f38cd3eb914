"""Sphinx extensions that let the manual stay plain Markdown, readable without a build."""
