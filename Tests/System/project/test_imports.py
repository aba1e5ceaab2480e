"""The gate collects every test file, with only the packages of the group `test`. A developer who has run
`./dev check all` has the real clients too, and would not notice a file that needs one of them to be collected."""

import ast
import re
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

SYSTEM = Path(__file__).parents[1]


def normalised(package):
    return re.sub(r"[-_.]+", "-", package).lower()


def imported_at_top(file):
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.level == 0:
            yield statement.module.partition(".")[0]


def test_no_test_file_imports_a_package_of_another_group_at_its_top():
    groups = tomllib.loads((SYSTEM.parents[1] / "pyproject.toml").read_text())["dependency-groups"]
    others = [requirement for name, group in groups.items() if name != "test" for requirement in group]
    missing_in_gate = {normalised(re.match(r"[\w.-]+", requirement)[0]) for requirement in others}
    installed = packages_distributions()
    files = [*SYSTEM.rglob("test_*.py"), *SYSTEM.rglob("conftest.py"), *SYSTEM.glob("harness/*.py")]
    outside = [
        f"{file.relative_to(SYSTEM)} imports {module}"
        for file in files
        for module in imported_at_top(file)
        if missing_in_gate.intersection(map(normalised, installed.get(module, [])))
    ]
    assert not outside, "import these inside the test that needs them, and put that test into the suite `all`"
