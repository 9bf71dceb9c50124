"""Runs a session and holds a lease, with the client that openapi-python-client has generated."""

import io
import os
import tarfile
import time

from generated import AuthenticatedClient, models
from generated.api.leases import acquire_lease, get_lease, release_lease, renew_lease
from generated.api.sessions import (
    create_session,
    delete_session,
    download_files,
    get_session,
    list_sessions,
    upload_files,
)
from generated.types import File

client = AuthenticatedClient(
    os.environ["REGENT_URL"], token=os.environ["REGENT_TOKEN"], raise_on_unexpected_status=True
)

session = create_session.sync(
    client=client, body=models.CreateSession(template="sleep"), wait="1m", idempotency_key="python"
)
assert session.state is models.SessionState.RUNNING, session
assert [found.id for found in list_sessions.sync(client=client, live=True).sessions] == [session.id]

content, archive = bytes(range(256)), io.BytesIO()
with tarfile.open(fileobj=archive, mode="w") as tar:
    entry = tarfile.TarInfo("bytes")
    entry.size = len(content)
    tar.addfile(entry, io.BytesIO(content))
archive.seek(0)
assert upload_files.sync(session.name, client=client, path=".", body=File(archive)) is None
with tarfile.open(fileobj=download_files.sync(session.name, client=client, path="bytes").payload) as tar:
    assert tar.extractfile("bytes").read() == content

assert delete_session.sync(session.name, client=client, id=session.id).name == session.name
while get_session.sync(session.name, client=client).state is not models.SessionState.TERMINATED:
    time.sleep(0.05)

name = "jobs/python"
grant = acquire_lease.sync(name, client=client, body=models.AcquireLease(holder="a", ttl_ms=60_000))
held = models.LeaseTokenBody(token=grant.token)
assert (
    acquire_lease.sync(name, client=client, body=models.AcquireLease(holder="b", ttl_ms=60_000)).code
    is models.Code.LEASE_HELD
)
assert get_lease.sync(name, client=client).holder == "a"
assert renew_lease.sync(name, client=client, body=held).token == grant.token
assert release_lease.sync(name, client=client, body=held).token == grant.token
assert renew_lease.sync(name, client=client, body=held).code is models.Code.LEASE_LOST
