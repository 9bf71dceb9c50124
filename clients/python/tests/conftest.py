import os
from collections.abc import Iterator

import pytest
from cluster import Cluster, start_cluster

from regent_client import Client, Session

for name in ("URL", "TOKEN", "CA_FILE", "CERT_FILE", "KEY_FILE"):
    os.environ.pop(f"REGENT_{name}", None)
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with start_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.urls, cluster.token) as client:
        yield client


@pytest.fixture(scope="module")
def session(client: Client) -> Iterator[Session]:
    with client.sessions.create("workspace") as session:
        yield session
