"""Signals to the process of an agent, which talks to a scripted node. Needs no cluster."""

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator

import pytest
from cluster import PATIENCE
from scripted_node import ScriptedNode
from test_agent_vectors import LEASE, Script

from regent_client import AsyncClient

BLOCKING = """
import multiprocessing, signal, sys, threading
from regent_client import Client

agent = Client(sys.argv[1], "token").agent("scripted", ttl=60)

@agent.on("work")
def work(command):
    command.progress("started", 50)
    return [sys.stdin.readline(), command.is_valid(), command.attempt]
"""
RUN = """
agent.run()
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
assert signal.getsignal(signal.SIGINT) == signal.default_int_handler
"""
ASYNC = """
import asyncio, sys
from regent_client import AsyncClient

agent = AsyncClient(sys.argv[1], "token").agent("scripted", ttl=60)

@agent.on("work")
async def work(command):
    command.progress("started", 50)
    return [await asyncio.to_thread(sys.stdin.readline), command.is_valid(), command.attempt]
"""
PROGRAMS = [
    pytest.param(BLOCKING + RUN, id="blocking"),
    pytest.param(ASYNC + "asyncio.run(agent.run_until_signal())", id="asyncio"),
]
# A shell starts background jobs, and so perhaps these tests, with an ignored SIGINT.
PRELUDE = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"


class Program:
    def __init__(self, process: asyncio.subprocess.Process, script: Script) -> None:
        self.process = process
        self.script = script

    async def prints(self, text: str) -> None:
        assert self.process.stdout
        async for line in self.process.stdout:
            if text in line.decode():
                return
        pytest.fail(f"the program has ended without printing {text!r}")

    async def finishes_its_command(self) -> None:
        assert self.process.stdin
        self.process.stdin.write(b"done\n")
        await self.script.expect("complete", {"result": ["done\n", True, 1]})

    async def releases_and_exits(self) -> None:
        await self.script.expect("lease_release", {"reported": True})
        await self.script.send("lease_lost", {"name": LEASE, "token": 7, "reason": "released"})
        assert await self.process.wait() == 0


@contextlib.asynccontextmanager
async def in_handler(source: str) -> AsyncIterator[Program]:
    node, pipe = ScriptedNode(60_000), asyncio.subprocess.PIPE
    async with node.listening(), asyncio.timeout(PATIENCE):
        command = sys.executable, "-uc", PRELUDE + source, node.urls["given"]
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT
        )
        try:
            # The script needs an agent, but only plays the node.
            script = Script(node, AsyncClient(node.urls["given"], "token").agent("unused"))
            await script.lead(7)
            await script.send("command", {"commandId": "a"})
            await script.expect("ack", {})
            await script.expect("progress", {"message": "started", "percent": 50})
            yield Program(process, script)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate(b"")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("source", PROGRAMS)
async def test_first_signal_stops_in_order(source: str, number: signal.Signals) -> None:
    async with in_handler(source) as program:
        program.process.send_signal(number)
        await program.prints("stops after the handler of command a")
        await program.finishes_its_command()
        await program.releases_and_exits()


@pytest.mark.parametrize("source", PROGRAMS)
async def test_second_signal_ends_the_process(source: str) -> None:
    async with in_handler(source) as program:
        program.process.terminate()
        await program.prints("stops after")
        program.process.send_signal(signal.SIGINT)
        assert await program.process.wait() == -signal.SIGINT


async def test_handler_of_the_program_stays() -> None:
    own_handler = "signal.signal(signal.SIGTERM, lambda *_: print('own handler'))\nagent.run()"
    async with in_handler(BLOCKING + own_handler) as program:
        program.process.terminate()
        await program.prints("own handler")
        await program.finishes_its_command()
        await program.script.quiet()
        program.process.send_signal(signal.SIGINT)
        await program.releases_and_exits()


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(ASYNC + "asyncio.run(agent.run())", id="asyncio"),
        pytest.param(BLOCKING + "threading.Thread(target=agent.run).start(); threading.Event().wait()", id="thread"),
    ],
)
async def test_embedded_agent_takes_no_signal(source: str) -> None:
    async with in_handler(source) as program:
        program.process.terminate()
        assert await program.process.wait() == -signal.SIGTERM


async def test_forked_child_of_a_handler_can_be_terminated() -> None:
    forking = """
def child(ready):
    ready.set()
    while True:
        threading.Event().wait(0.05)

@agent.on("work")
def fork(command):
    context = multiprocessing.get_context("fork")
    process = context.Process(target=child, args=[ready := context.Event()])
    process.start()
    ready.wait()
    process.terminate()
    process.join()
    assert process.exitcode == -signal.SIGTERM
    return work(command)
"""
    async with in_handler(BLOCKING + forking + RUN) as program:
        await program.finishes_its_command()
