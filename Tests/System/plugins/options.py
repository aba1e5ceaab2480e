"""Options that steer single tests. A test reads one with `pytestconfig.getoption(name)`, and has its own default."""

OPTIONS = {
    "--rounds": (int, "how many rounds a loop of kills, faults or attacks has"),
    "--first-round": (int, "the round with which the fuzzing with several users begins"),
    "--battle": (int, "the only battle of an attack"),
    "--places": (str, "the only steps, talks or commands of that battle, as in 12,40.0.3"),
    "--seconds": (int, "how long an attack, a flood or a run with faults lasts"),
    "--size": (int, "the number of clients, keys or MiB in a test that prints a figure"),
    "--faults": (str, "the only faults that strike a cluster, with commas between them"),
    "--chores": (str, "the only chores of a rehearsal, as in announce,kill"),
    "--seeds": (int, "how many seeds the test of histories plays, from NEEDLETAIL_SEED on"),
    "--without": (str, "the operations, faults and rounds that its plans lack, with commas between them"),
    "--promise": (str, "the promise that a shortened plan must still break, in place of the worst one"),
    "--sources": (str, "your checkout of the project whose test suite is to run"),
    "--fuzz-seconds": (int, "how long each fuzz target runs"),
    "--with": (str, "the server that Redis' test suite tests in place of a node, such as redis-server"),
    "--keep": (str, "the folder that keeps the output of Redis' test suite"),
    "--beside": (str, "such a folder of a run with redis-server: only the tests that passed there count"),
    "--transcripts": (str, "the stems or paths of the only transcripts to play, with commas between them"),
    "--swift-filter": (str, "a regular expression for the Swift tests to run"),
    "--swift-build": (str, "the folder with the built Swift tests, in place of .build/release"),
}


def pytest_addoption(parser):
    group = parser.getgroup("needletail", "Needletail's tests")
    for flag, (kind, meaning) in OPTIONS.items():
        group.addoption(flag, type=kind, help=meaning)


def given_options(config):
    """The options above that this run was given, as arguments."""
    values = {flag: config.getoption(flag) for flag in OPTIONS}
    return [f"{flag}={value}" for flag, value in values.items() if value is not None]
