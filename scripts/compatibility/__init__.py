"""Check that programs written for an earlier release work with this checkout."""
