"""Matching of a request's method and path to a route."""

from __future__ import annotations

import re
from collections.abc import Iterable

from distroml.http.handling.table import Route
from distroml.security.tickets import without_ticket

METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
"""The HTTP methods that get their own label in metrics and traces."""


class Router:
    """Finds the route for a request. Literal paths take precedence; patterns are tried in table order.

    With ``has_tickets``, every route is also found below a ticket, as in the address that ``distroml-run`` prints.
    """

    def __init__(self, routes: Iterable[Route], *, has_tickets: bool = False) -> None:
        self._has_tickets = has_tickets
        self._plain: dict[tuple[str, str], Route] = {}
        self._patterns: dict[str, list[tuple[re.Pattern[str], Route]]] = {}
        for route in routes:
            for method in (
                ("GET", "HEAD") if route.method == "GET" and route.head else (route.method,)
            ):
                patterns = self._patterns.setdefault(method, [])
                if "{" in route.path:
                    patterns.append((_pattern(route.path), route))
                else:
                    self._plain[method, route.path] = route

    def find(self, method: str, path: str) -> tuple[Route | None, dict[str, str]]:
        """Return the matching route, or None, and the path parameters.

        Args:
            path: decoded, except for ``%2F`` and ``%25``.
        """
        if self._has_tickets:
            path = without_ticket(path)
        if route := self._plain.get((method, path)):
            return route, {}
        for pattern, route in self._patterns.get(method, ()):
            if match := pattern.fullmatch(path):
                parameters = match.groupdict()
                if "%" in path:
                    parameters = {name: _decoded(value) for name, value in parameters.items()}
                return route, parameters
        return None, {}

    def methods_of(self, path: str) -> list[str]:
        return [method for method in self._patterns if self.find(method, path)[0]]


def _pattern(path: str) -> re.Pattern[str]:
    """Compile a path template. Each parameter matches one segment, except ``{path}``, which matches anything."""
    text = re.escape(path).replace(r"\{path\}", "(?P<path>.+)")
    return re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>[^{}/]+)", text), re.DOTALL)


def _decoded(value: str) -> str:
    return value.replace("%2F", "/").replace("%25", "%")
