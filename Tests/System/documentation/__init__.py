"""The commands and samples of the pages, run as their reader would."""
