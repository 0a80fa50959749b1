"""Writes keys and tokens as a factory would, with PyJWT. Prints JSON: the public keys, the good tokens and the bad ones."""
import base64
import hashlib
import hmac
import json
import sys
import time

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa


def public(key):
    return key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def part(value):
    return base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).rstrip(b"=").decode()


# The first key is that of `ringfort fleet keygen`.
ed = serialization.load_pem_private_key(open(sys.argv[1], "rb").read(), None)
p256 = ec.generate_private_key(ec.SECP256R1())
claims, now = {"iss": "meters", "sub": "m1"}, time.time()


def token(**more):
    return jwt.encode({**claims, **more}, ed, "EdDSA")


head, body, signature = token().split(".")
confused = f"{part({'alg': 'HS256'})}.{body}"
good = {
    "EdDSA": token(),
    "Ed25519": (text := f"{part({'alg': 'Ed25519'})}.{body}") + "." + part(ed.sign(text.encode())),
    "ES256": jwt.encode(claims, p256, "ES256", headers={"kid": "2026"}),
    "with times": token(exp=now + 600.5, nbf=int(now) + 20, iat=int(now), aud=["ringfort", "other"], serial=7),
}
bad = {
    "unsigned": jwt.encode(claims, None, "none"),
    "no signature": f"{head}.{body}.",
    "expired": token(exp=int(now) - 1),
    "exp as text": token(exp="2099"),
    "negative exp": token(exp=-1),
    "not yet valid": token(nbf=int(now) + 3600),
    "foreign key": jwt.encode(claims, ed25519.Ed25519PrivateKey.generate(), "EdDSA"),
    "foreign fleet": token(iss="others"),
    "no such fleet": token(iss="nobody"),
    "foreign audience": token(aud="billing"),
    "another id": f"{head}.{part({**claims, 'sub': 'm2'})}.{signature}",
    "the public key as a secret": f"{confused}.{part(hmac.digest(public(ed).encode(), confused.encode(), hashlib.sha256))}",
    "RS256": jwt.encode(claims, rsa.generate_private_key(65537, 2048), "RS256"),
    "ES384": jwt.encode(claims, ec.generate_private_key(ec.SECP384R1()), "ES384"),
    "its own key in the head": jwt.encode(claims, (own := ec.generate_private_key(ec.SECP256R1())), "ES256",
                                          headers={"jwk": jwt.algorithms.ECAlgorithm.to_jwk(own.public_key(), as_dict=True)}),
    "an unknown crit": jwt.encode(claims, ed, "EdDSA", headers={"crit": ["x"], "x": 1}),
    "no id": jwt.encode({"iss": "meters"}, ed, "EdDSA"),
    "an empty id": token(sub=""),
    "an id with a slash": token(sub="m1/x"),
}
assert jwt.decode(sys.argv[2], public(ed), ["EdDSA"], issuer="meters")["sub"] == "m1"
print(json.dumps({"keys": [public(ed), public(p256)], "good": good, "bad": bad}))
