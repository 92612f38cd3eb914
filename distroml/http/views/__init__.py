"""The documents of the API, a module for each noun: state and facts in, JSON shapes out. Pure."""
