"""The clients that use a strong table while nodes fail."""

import random
import time
from contextlib import closing

from harness.resp import Refusal
from harness.strong import Strong, await_majority, make_strong
from history.linearizable import NEVER, Operation, unexplained


class Histories:
    """What clients of all nodes did to the strong table. Each round has new keys."""

    def __init__(self, nodes, seed):
        self.nodes, self.admin = nodes, make_strong(nodes[0])
        self.random = random.Random(seed)
        self.keys, self.final = {}, {}
        self.answered = {node: 0 for node in nodes}
        self.unanswered = 0

    def begin(self):
        self.keys = {f"history{len(self.final) + number}": [] for number in range(3)}

    def step(self, node, redis):
        key = self.random.choice(list(self.keys))
        verb = self.random.choices(["GET", "INCRBY", "SET", "GETSET", "DEL", "SETNX"], [8, 8, 2, 1, 1, 1])[0]
        argument = None if verb in ["GET", "DEL"] else str(self.random.randrange(1 << 40))
        began = time.monotonic()
        try:
            if verb in ["GET", "SET"] and self.random.random() < 0.5:
                result = self.over_http(node, key, argument)
            else:
                result = redis(verb, key, *filter(None, [argument]))
        except (OSError, Refusal) as error:
            # A write whose error says so must have no effect.
            if verb != "GET" and "nothing was changed" not in str(error) and "loading" not in str(error):
                self.keys[key].append(Operation(began, NEVER, verb, argument, None))
                self.unanswered += 1
            raise
        self.keys[key].append(Operation(began, time.monotonic(), verb, argument, result))
        self.answered[node] += 1

    def over_http(self, node, key, value):
        answer = node.request("PUT" if value else "GET", f"/db9/key/{key}", value and {"value": int(value)}, self.admin)
        if answer.status not in [200, 201, 404]:
            raise Refusal(answer.json["error"])
        return "OK" if value else None if answer.status == 404 else str(answer.json["value"])

    def check(self):
        await_majority(self.nodes)
        for node in self.nodes:
            with closing(Strong(node)) as redis:
                for key, history in self.keys.items():
                    began, value = time.monotonic(), redis("GET", key)
                    history.append(Operation(began, time.monotonic(), "GET", None, value))
                    self.final[key] = value
                assert redis.pipeline(*[("GET", key) for key in self.final]) == list(self.final.values())
        for key, history in self.keys.items():
            if wrong := unexplained(history):
                raise AssertionError(f"{key} is not linearizable:\n" + "\n".join(map(str, wrong)))
