"""Prints key sets and tokens made by PyJWT. Usage: pyjwt_tokens.py ISSUER CLAIMS_BY_NAME_AS_JSON"""

import base64
import hashlib
import hmac
import json
import sys
import time
from typing import Any

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

NOW = int(time.time())
CLAIMS = {"iss": sys.argv[1], "aud": "shop", "sub": "alice", "exp": NOW + 3600}
KEYS: dict[str, Any] = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "ES384": ec.generate_private_key(ec.SECP384R1()),
    "ES512": ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}
NEXT_KEY = ec.generate_private_key(ec.SECP256R1())


def jwk(kid: str, algorithm: str, key: Any) -> dict[str, Any]:
    return jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True) | {"kid": kid}


def sign(algorithm: str = "ES256", key: Any = None, header: Any = None, **claims: Any) -> str:
    kid = algorithm if algorithm in KEYS else "RS256"
    payload = {name: value for name, value in (CLAIMS | claims).items() if value is not None}
    return jwt.encode(payload, key or KEYS[kid], algorithm, {"kid": kid} | (header or {}))


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def unsigned(algorithm: str, **claims: Any) -> str:
    parts = [{"alg": algorithm, "kid": "RS256"}, CLAIMS | claims]
    return ".".join(encode(json.dumps(part).encode()) for part in parts)


def public_key_as_secret() -> str:
    pem = KEYS["RS256"].public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    signed = unsigned("HS256")
    return f"{signed}.{encode(hmac.digest(pem, signed.encode(), hashlib.sha256))}"


valid = {name: sign(name) for name in [*KEYS, "RS384", "RS512", "PS256", "PS384", "PS512"]}
valid["no kid"] = jwt.encode(CLAIMS, KEYS["EdDSA"], "EdDSA")
valid["several audiences"] = sign(aud=["other", "shop"])
valid["200 groups"] = sign(groups=[f"{n:036}" for n in range(200)])
invalid = {
    "alg none": unsigned("none") + ".",
    "public key as secret": public_key_as_secret(),
    "key of another type": sign(header={"kid": "RS256"}),
    "own key in the header": sign(key=NEXT_KEY, header={"jwk": jwk("ES256", "ES256", NEXT_KEY)}),
    "changed claims": unsigned("RS256", sub="root") + "." + valid["RS256"].split(".")[2],
    "critical extension": sign(header={"crit": ["x"], "x": 1}),
    "wrong issuer": sign(iss="https://other.example"),
    "no issuer": sign(iss=None),
    "wrong audience": sign(aud="other"),
    "no audience": sign(aud=None),
    "expired": sign(exp=NOW - 1),
    "expiry as text": sign(exp="never"),
    "not yet valid": sign(nbf=NOW + 3600),
    "claims that expand": sign(**{"x" * 1000: [1] * 100}),
    "no token": "a.b.c",
}
output = {
    "keys": {"keys": [jwk(name, name, key) for name, key in KEYS.items()]},
    "nextKeys": {"keys": [jwk("next", "ES256", NEXT_KEY)]},
    "next": sign(key=NEXT_KEY, header={"kid": "next"}),
    "unknownKeys": [sign(header={"kid": f"unknown-{n}"}) for n in range(50)],
    "valid": valid,
    "invalid": invalid,
    "named": {name: sign(**claims) for name, claims in json.loads(sys.argv[2]).items()},
}
print(json.dumps(output))
