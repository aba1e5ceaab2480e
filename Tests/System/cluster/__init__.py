"""The nodes and the checks of `faults.py`."""
