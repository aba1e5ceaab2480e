"""The Swift tests, the style, the packages and the scripts of this repository."""
