"""Test suites of other projects, taken from PATH. docs/reference/outside-tests.md has their results."""
