"""HTTP clients: well-formed requests about anything, each with exactly one answer; streams; and requests that no
client of good will would send."""

import json

from attacks.peer import Closed

# Records that everybody may read and nobody else may change: their values show which request was answered.
MARKS = 20

TABLES = ["open", "open", "closed", "default", "db1", "db2", "none", "_accounts", "a" * 129, "%00", "key"]
NAMES = [
    "a",
    "b",
    "list",
    "owned1",
    "owned2",
    "owned-list",
    "mark-1",
    "%2F",
    "%",
    "%C3%28",
    "k" * 1024,
    "k" * 1025,
    "",
    "big",
    "a%00b",
]
QUERIES = [
    "",
    "",
    "",
    "?prefix=o",
    "?limit=2",
    "?limit=0",
    "?limit=99999999999999999999",
    "?cursor=owned",
    "?ttl=1h",
    "?ttl=5",
    "?ttl=-1",
    "?initial=false",
    "?prefix=%",
    "?key=a&key=owned1",
    "?access_token=x",
    "?no=such",
]
BODIES = [
    b'{"value":1}',
    b'{"value":"owned"}',
    b'{"value":{"a":[1,2,{"b":null}]}}',
    b'{"value":',
    b"",
    b"null",
    b"[]",
    b'["a","owned1","owned2"]',
    b'{"keys":["a","owned1","owned-list"]}',
    b'{"a":1,"b":2}',
    b'{"owned1":1,"a":2}',
    b'{"value":"\\ud800"}',
    b'{"value":"' + b"v" * 30_000 + b'"}',
    b"[" * 500 + b"]" * 500,
    b'{"read":"public"}',
    b'{"read":"owner"}',
    b'{"secret":"x"}',
    b"\xff\xfe",
    b'{"value":1,"value":2}',
]
HEADERS = [
    "If-Match: *",
    'If-Match: "1"',
    "If-None-Match: *",
    "Content-Type: text/plain",
    "Content-Type: application/merge-patch+json",
    "Accept: text/plain",
    "Origin: http://elsewhere.example",
    "X-API-Key: ntl_none",
    "Authorization: Bearer a.b.c",
    "Authorization: Basic Og==",
    "Last-Event-ID: 0-0.0",
    "X-Forwarded-For: 127.0.0.1",
    "Range: bytes=0-3",
    "X-Consistency: strong",
]
PAGES = [
    "/",
    "/health",
    "/ready",
    "/metrics",
    "/stats",
    "/membership",
    "/client",
    "/openapi.json",
    "/apikeys",
    "/usage",
    "/admin/users",
    "/admin/tables",
    "/admin/connections",
    "/v1/kv/owned1",
    "/v1/kv?prefix=",
    "/file/x",
    "/signup",
    "/no/such/page",
]


def request(random, tokens):
    """(the method, the bytes) of a request that is well formed, whatever it asks for."""
    method = random.choice(["GET", "GET", "GET", "HEAD", "PUT", "PUT", "PATCH", "DELETE", "POST", "OPTIONS", "BREW"])
    table, name, query = (random.choice(some) for some in (TABLES, NAMES, QUERIES))
    path = (
        random.choice(
            [
                f"/{table}/key/{name}",
                f"/{table}/key/{name}",
                f"/key/{name}",
                f"/{table}/store",
                f"/{table}/keys",
                f"/{table}",
                f"/{table}/subscribers/{name}",
                f"/{table}/log/{name}",
                random.choice(PAGES),
            ]
        )
        + query
    )
    lines = [f"{method} {path} HTTP/1.1", "Host: node"]
    token = random.choice([None, *tokens])
    if token:
        lines.append(f"Authorization: Bearer {token}")
    lines += random.sample(HEADERS, random.choice([0, 0, 0, 1, 2]))
    body = random.choice(BODIES) if method in ("PUT", "PATCH", "POST") or random.random() < 0.05 else b""
    if random.random() < 0.3 and body:
        lines.append("Transfer-Encoding: chunked")
        middle = random.randrange(len(body))
        pieces = [piece for piece in (body[:middle], body[middle:]) if piece]
        body = b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces) + b"0\r\n\r\n"
    else:
        lines.append(f"Content-Length: {len(body)}")
    return method, "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def mark(number):
    return "GET", f"GET /marks/key/{number} HTTP/1.1\r\nHost: node\r\n\r\n".encode()


def head(peer):
    """The status and the fields of the next answer."""
    first = yield from peer.line()
    if not first.startswith(b"HTTP/1.1 "):
        raise AssertionError(f"{peer.name}: no answer begins like this: {first[:200]!r}")
    fields = {}
    while line := (yield from peer.line()):
        name, _, value = line.decode("latin-1").partition(":")
        fields[name.lower()] = value.strip()
    return int(first[9:12]), fields


def answer(peer, method):
    """(status, fields, body) of the next answer."""
    while True:
        status, fields = yield from head(peer)
        if status >= 200:
            break
    body = b""
    if method == "HEAD" or status in (204, 304):
        pass
    elif fields.get("transfer-encoding") == "chunked":
        while count := int((yield from peer.line()), 16):
            body += yield from peer.read_exactly(count)
            yield from peer.read_exactly(2)
        yield from peer.read_exactly(2)
    else:
        body = yield from peer.read_exactly(int(fields["content-length"]))
    return status, fields, body


def requests(random, tokens):
    """Requests for one connection, with records between them whose value tells whose answer it is."""
    batch = [request(random, tokens) for _ in range(random.choice([1, 2, 5, 15]))]
    for index in range(len(batch), 0, -3):
        batch.insert(index, mark(random.randrange(MARKS)))
    return batch


def pipeline(peer, batch):
    """Sends all in one go, and takes one answer for each."""
    for _, data in batch:
        peer.say(data)
    for method, data in batch:
        asked = shown(data)
        try:
            status, fields, body = yield from answer(peer, method)
        except Closed as closed:
            raise Closed(f"{closed}; no answer to: {asked}") from None
        if status >= 400 and method != "HEAD":
            check_error(peer, asked, status, fields, body)
        if data.startswith(b"GET /marks/key/"):
            number = int(data[15:].split(b" ")[0])
            if status not in (200, 404, 429, 503) or status == 200 and json.loads(body)["value"] != number:
                raise AssertionError(f"{peer.name}: {asked} was answered {status} {body[:200]!r}")
        if fields.get("connection", "").lower() == "close":
            return (yield from peer.end())
    if peer.unread:
        raise AssertionError(f"{peer.name}: more than was asked for: {bytes(peer.unread[:300])!r}")
    peer.close()


def shown(data):
    """What a request asks for, in short."""
    head, _, body = data.partition(b"\r\n\r\n")
    line, _, *fields = head.decode("latin-1").split("\r\n")
    line = line.removesuffix(" HTTP/1.1")
    fields = [field[:30] for field in fields if not field.startswith(("Content-Length", "Transfer"))]
    return " ".join([line[:100], *fields, repr(body[:60])[2:-1]]).strip()


def check_error(peer, asked, status, fields, body):
    """An error is a JSON object that has one sentence, whatever was wrong. A 412 may show the record instead."""
    if status == 412 and body.startswith(b'{"value":'):
        return
    try:
        sentence = json.loads(body)["error"]
    except (ValueError, KeyError, TypeError):
        sentence = None
    if not isinstance(sentence, str) or not fields.get("content-type", "").startswith("application/json"):
        raise AssertionError(f"{peer.name}: {asked[:200]} was answered {status} {body[:300]!r}, not an error in JSON")


def subscribe(peer, random, tokens):
    """Opens a stream and stays until the first event or the first pause; it is read again later."""
    topics = "&".join(
        f"topic={random.choice(TABLES[:6])}/{random.choice(['a', 'b', 'owned1', 'owned*', '*', 'big'])}"
        for _ in range(random.choice([1, 3, 200]))
    )
    path = random.choice(
        [
            f"/subscribe?{topics}",
            f"/{random.choice(TABLES)}/subscribe",
            f"/{random.choice(TABLES)}/subscribe/owned1",
            f"/{random.choice(TABLES)}/subscribe?prefix=o&key=a",
        ]
    )
    token = random.choice([None, *tokens])
    lines = [f"GET {path} HTTP/1.1", "Host: node"] + ([f"Authorization: Bearer {token}"] if token else [])
    peer.say("\r\n".join(lines + ["", ""]).encode())
    status, fields = yield from head(peer)
    if status == 200 and fields.get("content-type") == "text/event-stream":
        yield from peer.line()


GET_BIG = b"GET /open/key/big%d HTTP/1.1\r\nHost: node\r\n\r\n"


def greed(random):
    """Requests whose answers are more than a node can hold for everybody."""
    many = b'["big0","big1","big2","big3"]'
    return random.choice(
        [
            ("200 times GET of a large record", GET_BIG % random.randrange(4) * 200),
            ("GET /open/store, 20 times", b"GET /open/store HTTP/1.1\r\nHost: node\r\n\r\n" * 20),
            (
                "POST /open/keys of large records, 20 times",
                (b"POST /open/keys HTTP/1.1\r\nHost: node\r\nContent-Length: %d\r\n\r\n" % len(many) + many) * 20,
            ),
            ("a stream of large records", b"GET /open/subscribe?prefix=big HTTP/1.1\r\nHost: node\r\n\r\n"),
        ]
    )


def rude(random):
    """What no client of good will says: halves, contradictions, and too much of everything."""
    big = random.randrange(4)
    return random.choice(
        [
            b"",
            b"G",
            b"GET /health HTTP/1.1\r\nHost: ",
            b"*",
            b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$900000\r\nxx",
            b"*1000000\r\n",
            b"*-5\r\n$-7\r\n",
            b"$5\r\n",
            b"*1\r\n$99999999999999999999\r\n",
            b"*2\r\n$4\r\nPING\r\n:5\r\n",
            b"POST /open/store HTTP/1.1\r\nHost: node\r\nContent-Length: 900000\r\n\r\n{",
            b"POST /open/store HTTP/1.1\r\nHost: node\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            b"POST /open/store HTTP/1.1\r\nHost: node\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffffffff\r\n",
            b"PUT /open/key/a HTTP/1.1\r\nHost: node\r\nContent-Length: 99999999999\r\n\r\n",
            b"GET / HTTP/1.1\r\n" + b"X: " + b"y" * 100_000,
            b"GET /" + b"a" * 100_000,
            b"GET / HTTP/9.9\r\n\r\n",
            b"\x16\x03\x01\x02\x00",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            random.randbytes(300),
            b"\r\n" * 1000,
            GET_BIG % big * 3,
        ]
    )
