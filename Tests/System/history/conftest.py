from harness import SEED

SEEDS_IN_A_SOAK = 30


def pytest_generate_tests(metafunc):
    """Each seed is a test, so that `-n` runs several side by side."""
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", range(SEED, SEED + (metafunc.config.getoption("seeds") or SEEDS_IN_A_SOAK)))
