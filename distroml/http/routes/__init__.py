"""The API's routes, one module per resource. ``app`` serves them and ``openapi`` documents them.

To add a route with its client method and its command:

1. Add a handler, and a ``Route`` in the module's ``ROUTES``. A handler changes state by proposing a command. Set
   ``write=True`` to accept an ``Idempotency-Key``, or ``proposes=True`` if the command is idempotent anyway.
2. Set ``access``, and add a row to ``tests/http/access/rules.py``. ``call.services`` exposes only what the caller may
   read.
3. If the handler needs something new from the node, add it to a protocol in ``http.services``. Implement it in
   ``node.services.api`` and in ``tests/http/node.py``. A new type of problem is a class in ``distroml.errors``.
4. Add a method in ``client.calls``, and a line in the blocking class below it. ``python -m
   tests.client.generate_types`` writes the response's type.
5. Add a function in ``cli.commands``, and register it in ``cli.main``. With ``--json``, it must print the API's
   response.
6. Test the route in ``tests/http/routes/``, and the command in ``tests/cli/test_commands.py``.
"""
