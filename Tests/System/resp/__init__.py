"""Redis' protocol."""
