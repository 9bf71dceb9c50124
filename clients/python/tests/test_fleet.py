"""Rollouts, the records of agents and their descriptions, on a real cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, proxy_to, until

from regent_client import AsyncAgent, AsyncClient, AsyncCommand, Client, errors
from regent_client.records import AgentRecord, RolloutAgent, RolloutCounts


@contextlib.asynccontextmanager
async def serving(*agents: AsyncAgent) -> AsyncIterator[None]:
    async with asyncio.timeout(PATIENCE), asyncio.TaskGroup() as tasks:
        for agent in agents:
            tasks.create_task(agent.run())
        yield
        for agent in agents:
            agent.stop()


def ids(records: Iterable[AgentRecord | RolloutAgent]) -> list[str]:
    return [record["agentId"] for record in records]


def service_user(cluster: Cluster, name: str) -> str:
    """Returns the token of a new user."""
    cluster.cli("user", "create", name, "--no-password")
    return cluster.cli("token", "create", "--user", name).strip()


async def test_sender_retries_a_halted_rollout(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    sender = AsyncClient(cluster.urls, service_user(cluster, "releaser"))
    labels, names = {"role": "till"}, ["till-1", "till-2", "till-3"]
    join_token = client.agents.create_join_token("till-*", uses=3, labels=labels, senders=["releaser"])
    client.agents.register("till-of-another-team", labels=labels)
    is_broken, runs = True, list[Any]()

    async def deploy(command: AsyncCommand) -> Any:
        runs.append(command.payload)
        if is_broken:
            raise RuntimeError("no such version")
        return [command.sender, command.payload]

    agents = []
    for name in names:
        machine = await AsyncClient.enroll(name, join_token, data=tmp_path / name, urls=cluster.urls)
        agents.append(machine.agent(name, ttl=60))
        agents[-1].on("deploy")(deploy)
    assert ids(await sender.agents.list(labels=labels)) == names

    async with serving(*agents):
        with pytest.raises(errors.RolloutFailed, match="v2 has halted: of 3 agents, 0 completed, 1 failed, and 2 had"):
            await sender.rollouts.start("deploy", 2, labels=labels, name="v2", max_parallel=1, wait=True)
        [failed] = await sender.rollouts.agents("v2", status="failed")
        assert "no such version" in str(failed["error"])
        [command] = await sender.commands.list(rollout="v2")
        assert (command["commandId"], command["rollout"]) == (failed["commandId"], "v2")
        assert [rollout["name"] for rollout in await sender.rollouts.list(status="halted")] == ["v2"]
        with pytest.raises(errors.Conflict):
            await sender.rollouts.start("deploy", 3, labels=labels, name="v2", max_parallel=1)

        is_broken, seen = False, list[RolloutCounts]()
        completed = await sender.rollouts.retry("v2", on_progress=seen.append)
    assert (completed["counts"]["completed"], seen[-1]) == (3, completed["counts"])
    assert await sender.rollouts.start("deploy", 2, labels=labels, name="v2", max_parallel=1, wait=True) == completed
    assert runs == [2] * 4
    rows = await sender.rollouts.agents("v2")
    assert (ids(rows), [row["result"] for row in rows]) == (names, [["releaser", 2]] * 3)
    assert len(await sender.commands.list(agent="till-2", status="completed")) == 1


def test_rollout_to_an_offline_agent_waits_until_it_is_cancelled(client: Client) -> None:
    client.agents.register("absent", region="moon")
    with pytest.raises(errors.ApiError, match="no agent"):
        client.rollouts.start("deploy", region="mars")
    started = client.rollouts.start("deploy", {"version": 2}, region="moon", max_parallel=1)
    name = started["name"]
    assert (started["status"], started["counts"]["unavailable"]) == ("running", 1)
    assert client.rollouts.get(name)["payload"] == {"version": 2}
    assert [(row["status"], row["reason"]) for row in client.rollouts.agents(name)] == [("waiting", "offline")]
    with pytest.raises(errors.WrongState):
        client.rollouts.delete(name)
    assert client.rollouts.cancel(name)["status"] == "cancelled"
    with pytest.raises(errors.RolloutFailed, match="was cancelled"):
        client.rollouts.wait(name)
    client.rollouts.delete(name)
    with pytest.raises(errors.NotFound, match="rollout_not_found"):
        client.rollouts.get(name)


def test_operator_manages_an_agent(cluster: Cluster, client: Client) -> None:
    sender = Client(cluster.urls, service_user(cluster, "watcher"))
    agents, labels = client.agents, {"rack": "a=1 & ü", "tier": "db"}
    agents.register("managed", labels=labels, region="north", senders=["watcher", "group:release"])
    agents.register("neighbour", labels={"tier": "db"}, region="south")
    assert agents.get("managed")["senders"] == {"users": ["watcher"], "groups": ["release"]}
    assert ids(agents.list(labels={"tier": "db"})) == ["managed", "neighbour"]
    assert ids(agents.list(labels=labels)) == ids(agents.list(region="north")) == ["managed"]
    assert ids(sender.agents.list()) == ["managed"]
    with pytest.raises(TypeError, match="must be a list"):
        agents.register("managed", senders="watcher")

    command = sender.commands.create("managed", "work")
    assert sender.commands.cancel(command)["status"] == "cancelled"
    assert sender.commands.retry(command)["status"] == "pending"

    assert agents.cordon("managed")["scheduling"] == "cordoned"
    assert agents.drain("managed", deadline=0)["scheduling"] == "draining"
    assert agents.uncordon("managed")["scheduling"] == "eligible"
    assert Client(cluster.urls, agents.create_token("managed")).agents.get("managed")["labels"] == labels
    agents.delete("managed")
    with pytest.raises(errors.NotFound):
        agents.get("managed")


async def test_leading_replica_describes_its_agent(cluster: Cluster, client: Client) -> None:
    client.agents.register("chatty", labels={"role": "web"})
    token = client.agents.create_token("chatty")

    async def stored(labels: dict[str, str], metadata: Any) -> None:
        def matches() -> bool:
            record = client.agents.get("chatty")
            return (record["labels"], record["metadata"]) == ({**labels, "role": "web"}, metadata)

        await asyncio.to_thread(until, matches)

    async with proxy_to(cluster.urls[0]) as proxy:
        first = AsyncClient(proxy.url, token).agent("chatty", ttl=60, labels={"role": "db", "os": "a"}, metadata=[1])
        second = AsyncClient(cluster.urls, token).agent("chatty", ttl=60, labels={})
        async with serving(first):
            await stored({"os": "a"}, [1])
            await asyncio.to_thread(first.describe, metadata=[2])
            await stored({"os": "a"}, [2])
            # This frame is lost with its connection.
            first.describe(labels={"os": "b"})
            proxy.cut()
            await stored({"os": "b"}, [2])
            async with serving(second):
                first.stop()
                await stored({}, [2])


@pytest.mark.parametrize(
    ("description", "message"),
    [
        ({"labels": ["role=web"]}, "must be a dictionary"),
        ({"labels": {"version": 2}}, "must be strings"),
        ({"labels": {"": "a"}}, "must not be empty"),
        ({"labels": {"host": "web-1\n"}}, "control character"),
        ({"labels": {"a": "é" * 129}}, "more than 256 bytes"),
        ({"labels": {str(number): "" for number in range(65)}}, "can have 64 labels"),
        ({"labels": {}, "metadata": "x" * 65_535}, "65537 bytes"),
        ({"metadata": {1}}, "not JSON serializable"),
    ],
)
def test_bad_description_raises_and_changes_nothing(description: dict[str, Any], message: str) -> None:
    agent = AsyncClient("127.0.0.1:1", "token").agent("a", labels={"a": "b"})
    with pytest.raises((TypeError, ValueError), match=message):
        agent.describe(**description)
    agent.describe(metadata=1)
    assert agent._description.frame == b'{"type":"describe","payload":{"labels":{"a":"b"},"metadata":1}}'
