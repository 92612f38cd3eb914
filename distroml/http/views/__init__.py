"""The API's JSON types and the pure functions that build them from state and reports, one module per resource."""
