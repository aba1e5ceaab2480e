"""The clients that `attack`, `siege` and `power-cuts` send against a node."""
