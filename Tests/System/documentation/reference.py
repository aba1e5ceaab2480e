"""Runs the samples of docs/reference/openapi.json, once in each language, and compares what the node answers."""

import json
import os
import re
import signal
import subprocess

from documentation.sandbox import ADDRESS, ADMIN, Sandbox
from harness import TOP

#: What can't be asked by itself.
ELSEWHERE = {
    "/admin/connections/{address}": "it needs the address of another client",
    "/admin/hooks/{id}": "it needs the id of a hook",
    "/admin/restore": "its body is a part of a backup; Tests/System/storage/test_backups.py sends real ones",
    "DELETE /{table}/entries/{key}": "it needs the offset of an entry",
    "/apikeys/{id}": "it needs the id of a key",
    "/cluster/file": "members say it to each other",
    "/cluster/join": "members say it to each other",
}

SETUP = {
    "JavaScript": f"""import * as needletail from 'http://{ADDRESS}/needletail.js'
const logIn = async (user, secret) => (await needletail.post(`http://{ADDRESS}/auth/${{user}}`, {{ secret }})).token
const token = await logIn('alice', 'open sesame'), admin = await logIn('admin', 'a long secret')
""",
    "Python": f"""import json, needletail
client, admin_client = needletail.Client("http://{ADDRESS}"), needletail.Client("http://{ADDRESS}")
token, admin = client.log_in("alice", "open sesame"), admin_client.log_in("admin", "a long secret")
""",
    "Shell": f"""log_in() {{ curl -s --json "{{\\"secret\\":\\"$2\\"}}" {ADDRESS}/auth/$1 | sed 's/.*"token":"//; s/".*//'; }}
TOKEN=$(log_in alice 'open sesame'); ADMIN=$(log_in admin 'a long secret')
KEY=$(curl -s -H "Authorization: Bearer $TOKEN" --json '{{"name":"my program"}}' {ADDRESS}/apikeys | sed 's/.*"key":"//; s/".*//')
""",
}


#: A sample logs in first, and on a busy machine a password hash takes seconds.
LIMIT_S = 60


def until_first_event(sandbox, script):
    """What a script that listens prints up to its first event."""
    text = ""
    with subprocess.Popen(
        ["timeout", str(LIMIT_S), "bash", "-c", script],
        cwd=sandbox.folder,
        env=sandbox.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    ) as process:
        for line in process.stdout:
            text += line
            if line.removeprefix("data: ").startswith(("{", "[")):
                break
        os.killpg(process.pid, signal.SIGKILL)
    return text


def answer_to(sandbox, language, source, is_stream, is_text, is_empty):
    if language == "Shell" and is_stream:
        text = until_first_event(sandbox, SETUP[language] + source)
    elif language == "Shell":
        ended = subprocess.run(
            ["bash", "-c", SETUP[language] + source],
            cwd=sandbox.folder,
            env=sandbox.environment,
            capture_output=True,
            text=True,
        )
        text = ended.stdout
    elif language == "JavaScript":
        source = re.sub(r"(?ms)^await .*", lambda call: f"console.log(JSON.stringify({call[0]}))", source)
        text = sandbox.play(
            "js",
            SETUP[language] + source.replace(", console.log", ", (change) => console.log(JSON.stringify(change))"),
            LIMIT_S,
        )[1]
    else:
        source = re.sub(r"(?ms)^(admin_)?client\..*", lambda call: f"print(json.dumps({call[0]}))", source)
        text = sandbox.play(
            "python", SETUP[language] + source.replace("print(change)", "print(json.dumps(change))"), LIMIT_S
        )[1]
    if is_empty and text.strip() in ("", "undefined", "null"):
        return None
    if is_text:
        return text.strip().strip('"')
    lines = [line.removeprefix("data: ") for line in text.splitlines()]
    found = [line for line in lines if line[:1] in "{[" and line]
    if not found:
        raise AssertionError(text or "no answer")
    return json.loads(found[0])


TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")


def differences(found, wanted, path=""):
    """Where an answer is not as the example says. Times, names of nodes and counts may differ, and what has a `…`."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        for name in wanted:
            if name not in found:
                yield f"{path}{name} is missing"
            else:
                yield from differences(found[name], wanted[name], f"{path}{name}.")
    elif type(found) is not type(wanted):
        yield f"{path} is {found!r} instead of {wanted!r}"
    elif isinstance(wanted, list):
        if wanted and isinstance(wanted[0], dict) and found:
            yield from differences(found[0], wanted[0], f"{path}0.")
        elif found != wanted:
            yield f"{path} is {found} instead of {wanted}"
    elif isinstance(wanted, str) and TIME.fullmatch(wanted) and TIME.fullmatch(found):
        return
    elif found != wanted and (
        isinstance(wanted, str) and "…" not in wanted and "token" not in path and "node_id" not in path
    ):
        yield f"{path} is {found!r} instead of {wanted!r}"


def in_order(paths):
    """What deletes comes after what reads, and who logs out does so at the end."""
    operations = [(path, method, operation) for path in paths for method, operation in paths[path].items()]
    return sorted(operations, key=lambda each: (each[0] == "/logout", each[1] == "delete"))


def run(name, home):
    with open(os.path.join(TOP, name)) as file:
        paths = json.load(file)["paths"]
    for language in SETUP:
        with Sandbox(home) as sandbox:
            sandbox.start_node({**ADMIN, "NEEDLETAIL_PUSH_CONTACT": "mailto:ops@example.org"})
            # The admin's samples are about him.
            subprocess.run(
                ["curl", "-s", "--json", '{"secret":"open sesame"}', f"{ADDRESS}/auth/bob"],
                capture_output=True,
                check=True,
            )
            for path, method, operation in in_order(paths):
                sample = [s for s in operation["x-codeSamples"] if s["lang"] == language]
                said = f"{language}: {method.upper()} {path}"
                if not sample:
                    yield None, f"{said}: there is no sample"
                    continue
                obstacle = ELSEWHERE.get(path) or ELSEWHERE.get(f"{method.upper()} {path}")
                if obstacle:
                    yield None, f"{said}: {obstacle}"
                    continue
                first = next(iter(operation["responses"].values()))
                kind, content = next(iter(first.get("content", {"": {}}).items()))
                wanted = content.get("example")
                if kind == "text/html":
                    continue  # a page for people: Tests/System/clients opens it
                is_text = kind not in ("application/json", "text/event-stream", "")
                if isinstance(wanted, str) and not is_text:
                    wanted = json.loads(wanted.removeprefix("data: "))
                try:
                    found = answer_to(
                        sandbox, language, sample[0]["source"], kind == "text/event-stream", is_text, not kind
                    )
                    wrong = list(differences(found, wanted)) if wanted is not None else []
                    yield not wrong, "\n".join([said, *wrong])
                except Exception as error:
                    yield False, f"{said}\n{error}"
