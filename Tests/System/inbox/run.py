#!/usr/bin/env python3
"""Batches of appends, pages of entries, the deletion of an entry, a table's retention, and the guide's recipes.

Most cases run on one node, on three nodes, and at a node that does not hold their keys. Words such as `spread` or
`"one node"` choose among these.
"""

from inbox import batches, entries, recipes, retention  # noqa: F401
from inbox.sites import all_cases

# The two clusters start side by side.
main(cases=all_cases, at_once=3)
