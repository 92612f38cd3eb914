"""The methods of the clients, one module for each noun of the API. How a request travels is in ``transport.session``."""
