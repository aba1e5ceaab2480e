"""Tokens that an application brings along: made by PyJWT with each algorithm, with the claims that
Keycloak, Auth0 and Supabase put into theirs, and forged in twenty ways."""

import base64
import http.server
import json
import ssl
import subprocess
import tempfile
import threading
import time

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from clients.node import Node

SECRET = "the secret that the application's backend signs with"
keys = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}


def public(key):
    return key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def key_set(names):
    rows = []
    for kid, (algorithm, key) in names.items():
        row = json.loads(jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key()))
        rows.append({**row, "kid": kid, "use": "sig", "alg": algorithm})
    return json.dumps({"keys": rows}).encode()


def claims(subject="alice", **others):
    return {"sub": subject, "exp": int(time.time()) + 600, **others}


def signed(algorithm, payload=None, key=None, **headers):
    key = key or (SECRET if algorithm == "HS256" else keys[algorithm])
    return jwt.encode(payload or claims(), key, algorithm, headers=headers or None)


def owner(there, token):
    """Whom a record written with the token belongs to; None where it is refused."""
    status, answer = there.ask("PUT", f"/t/key/k{time.monotonic_ns()}", {"value": 1}, token)
    return answer["owner"] if status == 201 else None


def with_file(content):
    file = tempfile.NamedTemporaryFile(delete=False)
    file.write(content)
    file.close()
    return file.name


def test_tokens_of_each_algorithm_work():
    there = Node("--token-keys", with_file(b"".join(map(public, keys.values()))), JWT_SECRET=SECRET)
    try:
        for algorithm in ["HS256", *keys]:
            assert owner(there, signed(algorithm)) == "app:alice", algorithm
            assert owner(there, signed(algorithm, claims("auth0|65f1"))) == "app:auth0|65f1"
        account = there.token("alice")
        assert owner(there, account) == "alice"
        status, _ = there.ask("PUT", "/t/key/hers", {"value": 1}, account)
        assert status == 201
        status, _ = there.ask("PUT", "/t/key/hers", {"value": 2}, signed("HS256"))
        assert status == 401, "the application's alice took the account's record"
    finally:
        there.remove()


def test_claims_of_login_services_work():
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
    file = with_file(key_set({"r1": ("RS256", keys["RS256"]), "e1": ("ES256", keys["ES256"])}))
    there = Node("--token-keys", file, "--token-audience", "app", JWT_SECRET=SECRET)
    try:
        for payload in keycloak, auth0, supabase:
            for kid, algorithm in ("r1", "RS256"), ("e1", "ES256"):
                token = signed(algorithm, payload, kid=kid)
                for _ in range(3):
                    assert owner(there, token) == "app:" + payload["sub"], payload
        assert owner(there, signed("RS256", {**auth0, "aud": "other"}, kid="r1")) is None
        assert owner(there, signed("RS256", claims(), kid="r1")) is None, "without an audience"
    finally:
        there.remove()


def part(value):
    text = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(text).rstrip(b"=").decode()


def test_forgeries_do_not():
    rsa_public = public(keys["RS256"])
    there = Node("--token-keys", with_file(b"".join(map(public, keys.values()))), JWT_SECRET=SECRET)
    good = signed("HS256").split(".")
    es = signed("ES256").split(".")
    other = rsa.generate_private_key(65537, 2048)
    body = part(claims())

    def hs256(secret, header={"alg": "HS256"}):
        import hashlib
        import hmac

        text = f"{part(header)}.{body}"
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
        "an extension that has to be understood": hs256(SECRET.encode(), {"alg": "HS256", "crit": ["exp"], "exp": 1}),
        "expired": signed("HS256", claims() | {"exp": int(time.time()) - 1}),
        "not yet in force": signed("HS256", claims(nbf=int(time.time()) + 600)),
        "without an end": signed("HS256", {"sub": "alice"}),
        "nobody's": signed("HS256", {"exp": int(time.time()) + 600}),
        "one of the node's own": signed(
            "HS256", claims("00000000000000000000000001", iss="needletail", name="admin", typ="access")
        ),
        "an admin by a public key": signed("RS256", claims(needletail="admin")),
    }
    try:
        for name, token in forged.items():
            if name != "an admin by a public key":
                assert owner(there, token) is None, name
            status, _ = there.ask("PUT", "/t", {"read": "admin"}, token)
            assert status in (401, 403), name
        assert (
            there.ask("POST", "/token/revoke", {"sub": "alice"}, signed("RS256", claims(needletail="backend")))[0]
            == 403
        )
        assert owner(there, ".".join(good)) == "app:alice"
        status, _ = there.ask("PUT", "/t", {"read": "public"}, signed("HS256", claims(needletail="admin")))
        assert status == 200
    finally:
        there.remove()


def test_keys_from_an_address_are_read_and_kept():
    folder = tempfile.mkdtemp()
    certificate, key = folder + "/c.pem", folder + "/k.pem"
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-keyout",
            key,
            "-out",
            certificate,
            "-days",
            "2",
            "-subj",
            "/CN=localhost",
            "-addext",
            "subjectAltName=DNS:localhost",
        ],
        check=True,
        capture_output=True,
    )
    served = {"document": key_set({"r1": ("RS256", keys["RS256"])}), "count": 0}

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
    there = Node(
        "--token-keys",
        f"https://localhost:{server.server_port}/jwks",
        "--token-audience",
        "app",
        JWT_SECRET=SECRET,
        SSL_CERT_FILE=certificate,
    )
    try:
        assert owner(there, signed("RS256", claims(aud="app"), kid="r1")) == "app:alice"
        served["document"] = b""
        for number in range(20):
            assert owner(there, signed("RS256", claims(aud="app"), kid=f"new{number}")) is None
        assert served["count"] == 1, "an unknown key is asked for at most once a minute"
        assert owner(there, signed("RS256", claims("bob", aud="app"), kid="r1")) == "app:bob"
    finally:
        there.remove()
        server.shutdown()
