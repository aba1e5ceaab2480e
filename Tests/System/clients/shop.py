"""Examples/orders with all that it needs: PostgreSQL, a node with the settings of the production guide, and its backend."""

import os
import pathlib
import subprocess
import sys
from contextlib import ExitStack, closing

from clients.node import Node
from clients.relay import Relay
from harness import TOP
from harness.node import Server, binary
from harness.ports import free_port
from harness.postgres import Postgres, Session

EXAMPLE = pathlib.Path(TOP) / "Examples/orders"
SECRET = "the secret of the shop and of its node"
PASSWORDS = {"alice": "wonderland", "bob": "builder"}
#: Scripts for the page: the client's state, and the rows as lists of id, item and state.
STATE = "document.querySelector('#state').dataset.state"
ROWS = "[...document.querySelector('#orders').rows].map((row) => [...row.cells].map((cell) => cell.textContent))"


def shows(state, order=1):
    """A script that says whether the page shows the order in that state."""
    return f"{ROWS}.some(([id, , state]) => id === '{order}' && state === '{state}')"


class Backend(Server):
    listening = "Open http"


class Shop(ExitStack):
    """Use it with `with`. Order 1 is Alice's, and order 2 is Bob's. `options` go to the node.

    The page is at `url`, and reaches the node through `relay`, by `scheme`. `node.restart()` restarts the node.
    """

    def __init__(self, *options, scheme="http"):
        super().__init__()
        try:
            self.start(options, scheme)
        except BaseException:
            self.close()
            raise

    def start(self, options, scheme):
        database = self.enter_context(Postgres()).url("postgres")
        subprocess.run([binary(), "migrate"], env={"OUTBOX_URL": database}, check=True, stdout=subprocess.DEVNULL)
        self.sql = self.enter_context(closing(Session(database)))
        self.sql((EXAMPLE / "orders.sql").read_text())

        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.node = self.enter_context(
            Node(
                "--table-read",
                "granted",
                "--table-write",
                "granted",
                "--rate",
                "100/s,200",
                "--cors-origin",
                self.url,
                *options,
                OUTBOX_URL=database,
                JWT_SECRET=SECRET,
                NEEDLETAIL_SIGNUP="closed",
            )
        )
        self.relay = self.enter_context(Relay(self.node.port))

        command = [sys.executable, EXAMPLE / "backend.py", str(port), f"http://{self.node.address}"]
        environment = {**os.environ, "JWT_SECRET": SECRET, "PUBLIC_NODE": f"{scheme}://127.0.0.1:{self.relay.port}"}
        backend = self.enter_context(Backend(command, self.node.directory + "/backend.log", port, environment))
        backend.wait_listening()

    def change(self, state, order=1):
        self.sql(f"UPDATE orders SET state = '{state}' WHERE id = {order}")

    async def sign_in(self, browser, name="alice", is_private=True, state="live"):
        """Opens the page, signs in, and waits for that state. The window's other tabs are then signed in too."""
        page = await browser.open(self.url, is_private)
        await page.until("!document.querySelector('#login').hidden")
        await page.run(f"""{{
            const form = document.querySelector('#login')
            form.user.value = '{name}'
            form.password.value = '{PASSWORDS[name]}'
            form.requestSubmit()
        }}""")
        await page.until(f"{STATE} === '{state}'")
        return page
