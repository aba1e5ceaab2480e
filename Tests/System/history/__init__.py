"""A seeded mix of requests and faults on real nodes, and a checker of what happened. README.md has the commands."""
