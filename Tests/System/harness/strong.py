"""Database 9 as a strong table, and its client."""

from .members import ADMIN, Redis, eventually, log_in
from .resp import Refusal

STRONG, EVENTUAL = ["X-Consistency: strong"], ["X-Consistency: eventual"]


def make_strong(node):
    """Makes database 9 a strong table, and returns the admin's token."""
    admin = log_in(node, "admin", ADMIN)
    rules = {"consistency": "strong", "read": "public"}
    eventually(lambda: node.request("PUT", "/db9", rules, admin).status == 200, "the table does not become strong")
    return admin


def await_majority(nodes):
    for node in nodes:
        eventually(lambda: node.request("GET", "/db9/key/none").status == 404, f"{node.name} finds no majority")


class Strong(Redis):
    def __init__(self, node):
        super().__init__(node)
        self("SELECT", 9)

    def error(self, *commands):
        """The first word of the error that the last command gets."""
        try:
            self.pipeline(*commands)
        except Refusal as refusal:
            return str(refusal).split()[0]
