"""The HTTP interface of a node: REST, streams, metrics, OpenAPI and the dashboard.

This package reads replicated state and node reports and proposes commands; it never touches a process.
``app.HttpServer`` is the entry point, and ``services.Services`` is everything that it needs from a node.
"""
