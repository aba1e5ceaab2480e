"""The search for a linear order, on which the verdicts about strong tables rest."""

from history.linearizable import NEVER, Operation, unexplained


def test_the_check_finds_a_stale_read_and_a_lost_or_doubled_write():
    def holds(*history):
        return not unexplained([Operation(*one) for one in history])

    write, unsure = (0, 2, "INCRBY", "1", 1), (0, NEVER, "INCRBY", "1", None)
    assert holds(write, (1, 4, "GET", None, None)) is True
    assert holds(write, (3, 4, "GET", None, None)) is False
    assert holds(write, write) is False
    assert holds(unsure, (1, 2, "GET", None, None), (3, 4, "GET", None, "1")) is True
    assert holds(unsure, (1, 2, "GET", None, "1"), (3, 4, "GET", None, None)) is False
    assert holds(unsure, (1, 2, "GET", None, "2")) is False
