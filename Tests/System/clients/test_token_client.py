"""Tokens that an application brings along: made by PyJWT with each algorithm, with the claims that
Keycloak, Auth0 and Supabase put into theirs, and forged in twenty ways."""

import base64
import hashlib
import hmac
import http.server
import json
import ssl
import subprocess
import threading
import time

import pytest

from clients.node import Node

pytestmark = pytest.mark.all

SECRET = "the secret that the application's backend signs with"


@pytest.fixture
def jwt():
    pytest.importorskip("cryptography")
    return pytest.importorskip("jwt")


@pytest.fixture
def keys(jwt):
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519

    return {
        "RS256": new_rsa_key(),
        "ES256": ec.generate_private_key(ec.SECP256R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    }


@pytest.fixture
def signed(jwt, keys):
    def signed(algorithm, payload=None, key=None, **headers):
        key = key or (SECRET if algorithm == "HS256" else keys[algorithm])
        return jwt.encode(payload or claims(), key, algorithm, headers=headers or None)

    return signed


@pytest.fixture
def node(keys, tmp_path):
    """It knows the secret and each public key."""
    (tmp_path / "keys").write_bytes(b"".join(map(public, keys.values())))
    with Node("--token-keys", str(tmp_path / "keys"), JWT_SECRET=SECRET) as started:
        yield started


def new_rsa_key():
    from cryptography.hazmat.primitives.asymmetric import rsa

    return rsa.generate_private_key(65537, 2048)


def public(key):
    from cryptography.hazmat.primitives import serialization

    return key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def key_set(jwt, names):
    rows = []
    for kid, (algorithm, key) in names.items():
        row = json.loads(jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key()))
        rows.append({**row, "kid": kid, "use": "sig", "alg": algorithm})
    return json.dumps({"keys": rows}).encode()


def claims(subject="alice", **others):
    return {"sub": subject, "exp": int(time.time()) + 600, **others}


def owner(node, token):
    """Whom a record written with the token belongs to; None where it is refused."""
    status, answer = node.request("PUT", f"/t/key/k{time.monotonic_ns()}", {"value": 1}, token)
    return answer["owner"] if status == 201 else None


def test_tokens_of_each_algorithm_work(node, keys, signed):
    for algorithm in ["HS256", *keys]:
        assert owner(node, signed(algorithm)) == "app:alice", algorithm
        assert owner(node, signed(algorithm, claims("auth0|65f1"))) == "app:auth0|65f1"
    account = node.token("alice")
    assert owner(node, account) == "alice"
    status, _ = node.request("PUT", "/t/key/hers", {"value": 1}, account)
    assert status == 201
    status, _ = node.request("PUT", "/t/key/hers", {"value": 2}, signed("HS256"))
    assert status == 401, "the application's alice took the account's record"


def test_claims_of_login_services_work(jwt, keys, signed, tmp_path):
    now = int(time.time())
    keycloak = claims(
        "f2b0b9c3-4d5b-4c7e",
        iss="https://id.example/realms/app",
        aud=["account", "app"],
        typ="Bearer",
        azp="web",
        session_state="x",
        acr="1",
        realm_access={"roles": ["user"] * 60},
        iat=now,
        scope="openid profile",
        email_verified=True,
        name="Alice",
        preferred_username="alice",
    )
    auth0 = claims(
        "auth0|65f1c2",
        iss="https://app.eu.auth0.com/",
        aud=["app", "https://app/userinfo"],
        iat=now,
        azp="abc",
        scope="openid",
        permissions=[],
    )
    supabase = claims(
        "7c9e6679-7425",
        iss="https://x.supabase.co/auth/v1",
        aud="app",
        role="authenticated",
        iat=now,
        app_metadata={"provider": "email"},
        user_metadata={},
        is_anonymous=False,
        aal="aal1",
    )
    file = tmp_path / "keys"
    file.write_bytes(key_set(jwt, {"r1": ("RS256", keys["RS256"]), "e1": ("ES256", keys["ES256"])}))
    with Node("--token-keys", str(file), "--token-audience", "app", JWT_SECRET=SECRET) as node:
        for payload in keycloak, auth0, supabase:
            for kid, algorithm in ("r1", "RS256"), ("e1", "ES256"):
                token = signed(algorithm, payload, kid=kid)
                for _ in range(3):
                    assert owner(node, token) == "app:" + payload["sub"], payload
        assert owner(node, signed("RS256", {**auth0, "aud": "other"}, kid="r1")) is None
        assert owner(node, signed("RS256", claims(), kid="r1")) is None, "without an audience"


def part(value):
    text = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(text).rstrip(b"=").decode()


def test_forgeries_do_not(node, jwt, keys, signed):
    rsa_public = public(keys["RS256"])
    good = signed("HS256").split(".")
    es = signed("ES256").split(".")
    other = new_rsa_key()
    body = part(claims())

    def hs256(secret, **header):
        text = f"{part({'alg': 'HS256', **header})}.{body}"
        return f"{text}.{part(hmac.new(secret, text.encode(), hashlib.sha256).digest())}"

    forged = {
        "no algorithm": f"{part({'alg': 'none'})}.{body}.",
        "no algorithm, in capitals": f"{part({'alg': 'NONE'})}.{body}.",
        "no algorithm, with a signature": f"{part({'alg': 'none'})}.{body}.{good[2]}",
        "no signature": f"{good[0]}.{good[1]}.",
        "two parts": f"{good[0]}.{good[1]}",
        "other claims": f"{good[0]}.{part(claims('bob'))}.{good[2]}",
        "the public key as a secret": hs256(rsa_public),
        "an empty secret": hs256(b""),
        "another secret": signed("HS256", key="another secret that is just as long"),
        "another key": signed("RS256", key=other),
        "a key of its own": jwt.encode(
            claims(),
            other,
            "RS256",
            headers={"jwk": json.loads(jwt.get_algorithm_by_name("RS256").to_jwk(other.public_key()))},
        ),
        "a key's address of its own": jwt.encode(
            claims(), other, "RS256", headers={"jku": "https://evil.example/keys"}
        ),
        "another algorithm's signature": f"{part({'alg': 'RS256'})}.{es[1]}.{es[2]}",
        "a signature of zeros": f"{es[0]}.{es[1]}.{part(bytes(64))}",
        "HS512": jwt.encode(claims(), SECRET * 2, "HS512"),
        "PS256": jwt.encode(claims(), keys["RS256"], "PS256"),
        "an extension that has to be understood": hs256(SECRET.encode(), crit=["exp"], exp=1),
        "expired": signed("HS256", claims() | {"exp": int(time.time()) - 1}),
        "not yet in force": signed("HS256", claims(nbf=int(time.time()) + 600)),
        "without an end": signed("HS256", {"sub": "alice"}),
        "nobody's": signed("HS256", {"exp": int(time.time()) + 600}),
        "one of the node's own": signed(
            "HS256", claims("00000000000000000000000001", iss="needletail", name="admin", typ="access")
        ),
        "an admin by a public key": signed("RS256", claims(needletail="admin")),
    }
    for name, token in forged.items():
        if name != "an admin by a public key":
            assert owner(node, token) is None, name
        status, _ = node.request("PUT", "/t", {"read": "admin"}, token)
        assert status in (401, 403), name
    assert (
        node.request("POST", "/token/revoke", {"sub": "alice"}, signed("RS256", claims(needletail="backend")))[0] == 403
    )
    assert owner(node, ".".join(good)) == "app:alice"
    status, _ = node.request("PUT", "/t", {"read": "public"}, signed("HS256", claims(needletail="admin")))
    assert status == 200


@pytest.mark.needs("openssl")
def test_keys_from_an_address_are_read_and_kept(jwt, keys, signed, home, request):
    certificate, key = home + "/c.pem", home + "/k.pem"
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate]
    command += ["-days", "2", "-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
    subprocess.run(command, check=True, capture_output=True)
    served = {"document": key_set(jwt, {"r1": ("RS256", keys["RS256"])}), "count": 0}

    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            served["count"] += 1
            self.send_response(200 if served["document"] else 500)
            self.send_header("Content-Length", str(len(served["document"])))
            self.end_headers()
            self.wfile.write(served["document"])

        def log_message(self, *_):
            pass

    server = http.server.HTTPServer(("127.0.0.1", 0), Answer)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    request.addfinalizer(server.server_close)
    request.addfinalizer(server.shutdown)
    with Node(
        "--token-keys",
        f"https://localhost:{server.server_port}/jwks",
        "--token-audience",
        "app",
        JWT_SECRET=SECRET,
        SSL_CERT_FILE=certificate,
    ) as node:
        assert owner(node, signed("RS256", claims(aud="app"), kid="r1")) == "app:alice"
        served["document"] = b""
        for number in range(20):
            assert owner(node, signed("RS256", claims(aud="app"), kid=f"new{number}")) is None
        assert served["count"] == 1, "an unknown key is asked for at most once a minute"
        assert owner(node, signed("RS256", claims("bob", aud="app"), kid="r1")) == "app:bob"
