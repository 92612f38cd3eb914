"""Which files belong to which split and subset."""
