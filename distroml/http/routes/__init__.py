"""Every path of the API, by noun; ``app`` serves them and ``openapi`` describes them."""
