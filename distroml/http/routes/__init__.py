"""The API's routes, one module per resource. ``app`` serves them and ``openapi`` documents them."""
