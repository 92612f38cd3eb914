"""Scripts whose survivors stay after a failure."""
