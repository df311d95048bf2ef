"""The benchmark of `kvstore redis`, and the test suites of other projects that run against it."""
