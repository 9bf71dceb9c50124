"""Agents of one's own. agent_under_faults.py runs the second example of the guide."""

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, REGENT, Cluster, examples, proxy_to, until

from regent_client import AsyncAgent, AsyncClient, AsyncCommand, Client, Command, errors
from regent_client._members import Members
from regent_client.records import CommandProgress

GUIDE = "docs/build/agents.md"


@contextlib.asynccontextmanager
async def serving(agent: AsyncAgent) -> AsyncIterator[asyncio.Timeout]:
    task = asyncio.create_task(agent.run())
    try:
        async with asyncio.timeout(PATIENCE) as timeout:
            yield timeout
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


class Speechless(BaseException):
    def __str__(self) -> str:
        raise RuntimeError


def throw(exception: BaseException) -> None:
    raise exception


def nested(levels: int) -> Any:
    return [nested(levels - 1)] if levels else 0


def test_first_example_of_the_guide(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "greeter.py").write_text(examples("python", GUIDE)[0])
    path = os.pathsep.join([str(Path(REGENT).parent), f"{sys.prefix}/bin", os.environ["PATH"]])
    script = "trap 'kill $!' EXIT\n" + examples("sh", GUIDE)[0]
    printed = subprocess.check_output(
        ["bash", "-ec", script], cwd=tmp_path, env={**cluster.env, "PATH": path}, text=True, timeout=PATIENCE
    )
    assert printed.splitlines()[-1] == '"Hello, Ada"'


async def test_bad_handler_fails_only_its_command(cluster: Cluster) -> None:
    failures: dict[str, Callable[[], object]] = {
        "ZeroDivisionError: division by zero": lambda: 1 / 0,
        "SystemExit: 3": lambda: sys.exit(3),
        "StopIteration": lambda: next(iter([])),
        "not JSON serializable": lambda: {1, 2},
        "not JSON compliant": lambda: float("nan"),
        "surrogates not allowed": lambda: "\ud800",
        "KeyboardInterrupt": lambda: throw(KeyboardInterrupt()),
        "GeneratorExit": lambda: throw(GeneratorExit()),
        "Speechless": lambda: throw(Speechless()),
    }
    too_large: dict[str, Callable[[], object]] = {
        "the result has 2000002 bytes": lambda: "x" * 2_000_000,
        "more than 100 levels": lambda: nested(200),
    }
    agent, threads = Client(cluster.urls, cluster.agent_token("clumsy")).agent("clumsy", ttl=60), set()

    @agent.on("fail")
    def fail(command: Command) -> object:
        return (failures | too_large)[command.payload]()

    @agent.on("echo")
    def echo(command: Command) -> object:
        threads.add(threading.current_thread())
        return [command.id, command.sender, command.token, command.is_valid(), command.payload]

    commands = AsyncClient(cluster.urls, cluster.token).commands
    async with serving(agent._inner):
        first = await commands.create("clumsy", "echo")
        command_id, sender, token, is_valid, payload = await commands.wait(first)
        assert (command_id, sender, is_valid, payload) == (first, "admin", True, {})
        for message in failures:
            with pytest.raises(errors.ActionFailed, match=message):
                await commands.send("clumsy", "fail", message)
        for message in too_large:
            with pytest.raises(errors.ResultRemoved, match=f"has completed, but .*{message}"):
                await commands.send("clumsy", "fail", message)
        assert (await commands.send("clumsy", "echo", "é" * 250_000))[4] == "é" * 250_000
        with pytest.raises(errors.ActionFailed, match="no action other; it has: echo, fail"):
            await commands.send("clumsy", "other")
        assert (await commands.send("clumsy", "echo", nested(99)))[2:] == [token, True, nested(99)]
    assert threading.current_thread() not in threads


async def test_slow_handler_keeps_the_lease_and_runs_once_across_connections(cluster: Cluster) -> None:
    client, calls, may_end = AsyncClient(cluster.urls, cluster.token), asyncio.Queue[AsyncCommand](), asyncio.Event()
    async with proxy_to(cluster.urls[0]) as proxy:
        agent = AsyncClient([proxy.url, *cluster.urls], cluster.agent_token("slow")).agent("slow", ttl=8)

        @agent.on("work")
        async def work(command: AsyncCommand) -> int:
            calls.put_nowait(command)
            await may_end.wait()
            return command.token

        async with serving(agent):
            result = asyncio.create_task(client.commands.send("slow", "work"))
            command = await calls.get()
            proxy.loses = "everything"
            assert not await command.wait_invalid(10)
            may_end.set()
            assert await result == command.token and calls.empty()


async def test_leader_that_is_cut_off_stops_before_its_command_runs_again(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, token = AsyncClient(cluster.urls, cluster.token), cluster.agent_token("cut")
    calls = asyncio.Queue[AsyncCommand]()
    # Otherwise the first replica would find its way around the proxy.
    monkeypatch.setattr(Members, "announce", lambda *_: None)
    async with proxy_to(cluster.urls[0]) as proxy:
        first, second = AsyncClient(proxy.url, token).agent("cut"), AsyncClient(cluster.urls, token).agent("cut")

        @first.on("work")
        async def give_up(command: AsyncCommand) -> None:
            calls.put_nowait(command)
            await command.wait_invalid()
            proxy.loses = ""
            raise RuntimeError("this outcome must be discarded")

        async with serving(first):
            result = asyncio.create_task(client.commands.send("cut", "work"))
            former = await calls.get()

            @second.on("work")
            async def finish(command: AsyncCommand) -> list[object]:
                return [command.id, command.token > former.token, former.is_valid()]

            # If the first replica leads again, it behaves like the second.
            first.on("work")(finish)
            async with serving(second):
                proxy.loses = "everything"
                assert await result == [former.id, True, False]


async def test_large_integers_keep_their_digits(cluster: Cluster) -> None:
    agent = Client(cluster.urls, cluster.agent_token("exact")).agent("exact", ttl=60)
    agent.on("increment")(lambda command: command.payload + 1)
    commands = AsyncClient(cluster.urls, cluster.token).commands
    async with serving(agent._inner):
        for number in (123456789012345678901, -(10**300)):
            assert await commands.send("exact", "increment", number) == number + 1


async def test_record_says_how_a_request_to_stop_has_ended(cluster: Cluster) -> None:
    agent = AsyncClient(cluster.urls, cluster.agent_token("stoppable")).agent("stoppable", ttl=60)
    commands, started, may_end = AsyncClient(cluster.urls, cluster.token).commands, asyncio.Event(), asyncio.Event()

    @agent.on("obey")
    async def obey(command: AsyncCommand) -> None:
        started.set()
        await command.wait_invalid()

    @agent.on("ignore")
    async def ignore(command: AsyncCommand) -> str:
        started.set()
        await may_end.wait()
        return "done"

    async def start_and_cancel(action: str) -> str:
        started.clear()
        command_id = await commands.create("stoppable", action)
        await started.wait()
        record = await commands.cancel(command_id)
        assert record["completedAt"] is None
        assert record["stopRequested"] and record["stopRequested"]["cause"] == "cancel"
        return command_id

    async with serving(agent):
        with pytest.raises(errors.ActionFailed) as cancelled:
            await commands.wait(await start_and_cancel("obey"))
        assert cancelled.value.record["status"] == "cancelled"

        ignoring = await start_and_cancel("ignore")
        may_end.set()
        assert await commands.wait(ignoring) == "done"
        with pytest.raises(errors.WrongState):
            await commands.cancel(ignoring)

        with pytest.raises(errors.ActionFailed) as timed_out:
            await commands.send("stoppable", "obey", timeout=1, max_attempts=1)
        record = timed_out.value.record
        assert (record["status"], record["timeout"], record["maxAttempts"]) == ("failed", "1s", 1)
        assert record["stopRequested"] and record["stopRequested"]["cause"] == "timeout"


async def test_sender_sees_progress(cluster: Cluster) -> None:
    agent, seen = Client(cluster.urls, cluster.agent_token("chatty")).agent("chatty", ttl=60), threading.Event()

    @agent.on("copy")
    def copy(command: Command) -> bool:
        for percent in range(51):
            command.progress("copying", percent)
        return seen.wait(PATIENCE)

    def on_progress(progress: CommandProgress) -> None:
        if (progress["message"], progress["percent"]) == ("copying", 50):
            seen.set()

    async with serving(agent._inner):
        assert await AsyncClient(cluster.urls, cluster.token).commands.send("chatty", "copy", on_progress=on_progress)


async def test_two_thousand_concurrent_sends_complete(cluster: Cluster) -> None:
    agent = AsyncClient(cluster.urls, cluster.agent_token("popular")).agent("popular", ttl=60)

    @agent.on("echo")
    async def echo(command: AsyncCommand) -> Any:
        # A stall fails the test, and a busy machine does not.
        timeout.reschedule(asyncio.get_running_loop().time() + PATIENCE)
        return command.payload["n"]

    async with serving(agent) as timeout, AsyncClient(cluster.urls, cluster.token, timeout=PATIENCE) as client:
        results = await asyncio.gather(*(client.commands.send("popular", "echo", {"n": n}) for n in range(2000)))
    assert results == list(range(2000))


async def test_agent_with_one_url_outlives_that_address(cluster: Cluster) -> None:
    commands = AsyncClient(cluster.urls, cluster.token).commands
    async with proxy_to(cluster.urls[0]) as proxy:
        agent = Client(proxy.url, cluster.agent_token("learner")).agent("learner")
        agent.on("ping")(lambda _: "pong")
        async with serving(agent._inner):
            assert await commands.send("learner", "ping") == "pong"
            term = agent._inner._term
            assert term
            await asyncio.to_thread(until, lambda: len(term.members.transport.urls) > 1)
            proxy.loses = "everything"
            assert await commands.send("learner", "ping") == "pong"


async def test_commands_for_an_offline_agent_expire_or_are_cancelled(cluster: Cluster) -> None:
    cluster.cli("agent", "register", "absent")
    commands = AsyncClient(cluster.urls, cluster.token).commands
    with pytest.raises(errors.ActionFailed) as expired:
        await commands.send("absent", "work", expires_in=1)
    assert expired.value.record["status"] == "expired"
    await commands.cancel(command_id := await commands.create("absent", "work"))
    with pytest.raises(errors.ActionFailed, match="cancelled"):
        await commands.wait(command_id)


async def test_removed_result_is_an_error(cluster: Cluster) -> None:
    agent = Client(cluster.urls, cluster.agent_token("wordy")).agent("wordy", ttl=60)
    agent.on("talk")(lambda _: "x" * 1000)
    commands = AsyncClient(cluster.urls, cluster.token).commands
    async with serving(agent._inner):
        command_id = await commands.create("wordy", "talk")
        assert await commands.wait(command_id) == "x" * 1000
    cluster.cli("agent", "delete", "wordy", "--force")
    with pytest.raises(errors.ResultRemoved, match="has completed, but"):
        await commands.wait(command_id)
    await commands.delete(command_id)
    with pytest.raises(errors.NotFound):
        await commands.get(command_id)


def test_agent_ends_only_with_errors_that_retries_cannot_solve(cluster: Cluster) -> None:
    token = cluster.agent_token("mistaken")
    with pytest.raises(errors.Unauthenticated):
        Client(cluster.urls, token + "x").agent("mistaken").run()
    with pytest.raises(errors.Forbidden):
        Client(cluster.urls, token).agent("sandbox").run()
    with pytest.raises(ValueError, match="ttl"):
        Client(cluster.urls, token).agent("mistaken", ttl=0.5)
    with pytest.raises(TypeError, match="AsyncClient"):
        Client(cluster.urls, token).agent("mistaken").on("wait")(asyncio.sleep)  # type: ignore[type-var]
