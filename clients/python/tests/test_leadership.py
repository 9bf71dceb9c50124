"""Elections. tests/suites/electors.rs lets candidates of all languages compete under faults."""

import asyncio
import os
import time

import pytest
from cluster import Cluster, proxy_to

from regent_client import AsyncClient, Client, _leadership, errors


async def candidates(client: AsyncClient, name: str, count: int) -> list[str]:
    while len(queue := (await client.request("GET", f"/leases/{name}"))["candidates"]) != count:
        await asyncio.sleep(0.02)
    return [candidate["holder"] for candidate in queue]


def test_second_candidate_leads_after_the_first(client: Client) -> None:
    with client.lead("jobs/a%2F?b", ttl=60, holder="first") as first:
        assert first.is_valid() and not first.wait_invalid(0)
        for timeout in (0, 0.3):
            with pytest.raises(errors.LeaseHeld) as held, client.lead(first.name, timeout=timeout):
                pass
            assert held.value.problem["holder"] == "first"
        if (child := os.fork()) == 0:
            os._exit(first.is_valid())
        assert os.waitpid(child, 0)[1] == 0, "a forked child does not lead"
    assert not first.is_valid()
    with client.lead(first.name, ttl=60, timeout=0) as second:
        assert second.token > first.token
    with pytest.raises(errors.InvalidRequest), client.lead("short", ttl=0):
        pass


def test_revoked_lease_is_lost(client: Client) -> None:
    with client.lead("revoked", ttl=2) as leadership:
        client.request("DELETE", "/leases/revoked")
        assert leadership.wait_invalid()
        while leadership.error is None:
            time.sleep(0.02)
        assert isinstance(leadership.error, errors.LeaseLost) and not leadership.is_valid()


async def test_suspend_ends_validity_before_any_task_runs(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async with AsyncClient(cluster.urls, cluster.token).lead("suspended", ttl=60) as leadership:
        read = time.clock_gettime_ns
        with monkeypatch.context() as patch:
            patch.setattr(time, "clock_gettime_ns", lambda c: read(c) + 59 * 10**9 * (c == time.CLOCK_BOOTTIME))
            assert not leadership.is_valid()


async def test_holder_that_is_cut_off_stops_before_the_next_leads(cluster: Cluster) -> None:
    async with proxy_to(cluster.urls[0]) as proxy, AsyncClient(proxy.url, cluster.token).lead("cut", ttl=2) as first:
        proxy.loses = "everything"
        async with AsyncClient(cluster.urls, cluster.token).lead("cut") as second:
            assert not first.is_valid() and second.token > first.token
        proxy.loses = ""


async def test_candidate_keeps_its_place_and_leaves_when_cancelled(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_leadership, "MAX_REQUEST_WAIT", 0.5)
    client, order = AsyncClient(cluster.urls, cluster.token), []

    async def compete(urls: list[str], holder: str) -> None:
        async with AsyncClient(urls, cluster.token).lead("queue", holder=holder):
            order.append(holder)

    async with proxy_to(cluster.urls[0], "responses") as lossy:
        async with client.lead("queue", ttl=60):
            tasks = []
            for holder, urls in {"a": [lossy.url, *cluster.urls], "gone": cluster.urls, "b": cluster.urls}.items():
                tasks.append(asyncio.create_task(compete(urls, holder)))
                await candidates(client, "queue", len(tasks))
            tasks.pop(1).cancel()
            while not lossy.writers[0].is_closing():
                await asyncio.sleep(0.02)
            assert await candidates(client, "queue", 2) == ["a", "b"]
        await asyncio.gather(*tasks)
    assert order == ["a", "b"]
