"""Real client libraries and browsers against a real node. README.md lists them."""
