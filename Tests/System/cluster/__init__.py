"""The nodes and the checks of `cluster-faults`."""
