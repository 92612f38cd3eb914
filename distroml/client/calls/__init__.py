"""The client's methods, as one mixin module per API resource. ``transport.session`` sends the requests."""
