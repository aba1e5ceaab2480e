"""The cases of `run.py`."""
