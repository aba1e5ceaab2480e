"""What we add to pytest. pyproject.toml loads these modules, and conftest.py has the fixtures."""

from pathlib import Path

import pytest

# pytest shows the values of a failed `assert` only in test files, and in the packages that are named before their import.
FOLDERS = {file.parent.name for file in Path(__file__).parents[1].glob("*/__init__.py")}
pytest.register_assert_rewrite(*FOLDERS - {__name__})
