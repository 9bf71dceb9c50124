"""Reads the long form of a join token, and finds the CA that it names. crates/tls/src/join_token.rs has the format.

Invariant: no request of this file contains the secret, and no error does.
"""

import base64
import contextlib
import hashlib
import ssl
from dataclasses import dataclass, field

from ._config import JOIN_TOKEN_PREFIX, Config
from ._transport import Transport, route
from .errors import ConfigError, RegentError, Unreachable

CA_HASH_BYTES = 32
CHECKSUM_BYTES = 4
# Time that each node has to present the CA.
CA_TIMEOUT = 5.0


@dataclass(frozen=True)
class JoinToken:
    urls: list[str]
    ca_hash: bytes
    secret: str = field(repr=False)


def parse(word: str) -> JoinToken:
    encoded = word.removeprefix(JOIN_TOKEN_PREFIX)
    decoded = b""
    with contextlib.suppress(ValueError):
        decoded = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars="-_", validate=True)
    content, checksum = decoded[:-CHECKSUM_BYTES], decoded[-CHECKSUM_BYTES:]
    if hashlib.sha256(content).digest()[:CHECKSUM_BYTES] != checksum:
        raise ConfigError("the join token is incomplete or was changed: copy the whole output of `regent token create`")
    role, secret, *urls = content[CA_HASH_BYTES:].decode().split()
    if role != "agent":
        raise ConfigError(f"this join token is for a {role}: create one with `regent token create --join agent:ID`")
    return JoinToken(urls, content[:CA_HASH_BYTES], secret)


async def find_ca(token: JoinToken, urls: list[str]) -> str:
    """Returns the certificate of the token's CA in PEM format, from the first of these nodes that has it."""
    if plain := [url for url in urls if not url.startswith("https:")]:
        raise ConfigError(f"{plain[0]} is not an https URL, so the join token would be sent in plain text")
    # Only the hash decides whether the answer is trusted.
    any_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    any_certificate.check_hostname = False
    any_certificate.verify_mode = ssl.CERT_NONE
    failures = []
    async with Transport(Config(urls, None, any_certificate), CA_TIMEOUT) as strangers:
        for node, url in enumerate(urls):
            try:
                answer = await strangers.attempt(node, "GET", route("cluster", "ca"), None, None, CA_TIMEOUT)
            except RegentError as error:
                failures.append(str(error))
                continue
            certificate = answer.get("certificate") if isinstance(answer, dict) else None
            if isinstance(certificate, str) and _fingerprint(certificate) == token.ca_hash:
                return certificate
            failures.append(f"{url} has another CA than the token; if the keys were rotated since, create a new token")
    raise Unreachable(f"found no node of the token's cluster, and sent no secret: {'; '.join(failures)}")


def _fingerprint(certificate: str) -> bytes:
    return hashlib.sha256(certificate.strip().encode(errors="replace")).digest()
