"""Compares commands through the Python client with a work queue of NATS JetStream through `nats-py`.

    just bench-nats-python [--rounds N] [--seconds S]

The queue is that of load/src/commands/nats.rs: three members that sync each write, a stream of commands, and a stream of
results. In both systems, a sender passes a dictionary as JSON, a worker decodes it and returns its number, and the sender
gets the stored result. All senders share one process and one client, and all workers another process. A single worker keeps
the order. The systems take turns, each measurement has a new cluster, and the table shows the medians of the rounds.
"""

import argparse
import asyncio
import collections
import contextlib
import itertools
import json
import multiprocessing
import os
import random
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nats
from dev_cluster import TIMEOUT, DevCluster
from nats.aio.msg import Msg
from regent_client import AsyncClient, AsyncCommand

MEMBERS = 3
PAYLOAD_BYTES = {"256 bytes": 256, "60 KB": 60_000}
# Numbers of senders and of workers.
SHAPES = [(1, 1), (64, 1), (64, 64)]
WARM_UP_SECONDS = 1
# Below the range of ports for outgoing connections.
PORTS = range(10_000, 32_768)
# Name of the consumer, of its subject, and of the group of its subscribers.
WORKERS = "workers"

# Sends a payload as the sender with this number, and returns the result.
Send = Callable[[int, dict[str, Any]], Awaitable[Any]]


def rotated(urls: list[str], first: int) -> list[str]:
    return [urls[(first + offset) % MEMBERS] for offset in range(MEMBERS)]


@dataclass
class Regent:
    # The leader is the first.
    urls: list[str]
    token: str
    workers: int

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, program: str, folder: Path, workers: int) -> AsyncIterator["Regent"]:
        with DevCluster.start(program, folder / "dev") as cluster:
            for number in range(workers):
                cluster.api("POST", "agents/register", {"agentId": f"worker-{number}"})
            urls = rotated(
                [node["http"] for node in cluster.file["nodes"]], cluster.api("GET", "cluster")["leader"] - 1
            )
            yield cls(urls, cluster.file["admin_token"], workers)

    async def work(self, first_member: int) -> None:
        async def run(command: AsyncCommand) -> int:
            return command.payload["number"]

        async with asyncio.TaskGroup() as tasks:
            for number in range(self.workers):
                agent = AsyncClient(rotated(self.urls, first_member + number), self.token).agent(f"worker-{number}")
                agent.on("run")(run)
                tasks.create_task(agent.run())

    @contextlib.asynccontextmanager
    async def sender(self, member: int) -> AsyncIterator[Send]:
        async with AsyncClient(rotated(self.urls, member), self.token) as client:
            yield lambda sender, payload: client.commands.send(f"worker-{sender % self.workers}", "run", payload)


@dataclass
class Nats:
    # The leader of the stream of commands is the first.
    urls: list[str]
    workers: int

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, program: str, folder: Path, workers: int) -> AsyncIterator["Nats"]:
        ports = list(itertools.islice(free_ports(), 2 * MEMBERS))
        clients, peers = ports[:MEMBERS], ports[MEMBERS:]
        routes = [f"nats://127.0.0.1:{port}" for port in peers]
        with contextlib.ExitStack() as stack:
            for n in range(MEMBERS):
                settings = {
                    "server_name": str(n),
                    "listen": f"127.0.0.1:{clients[n]}",
                    "jetstream": {"store_dir": str(folder / f"m{n}"), "sync_interval": "always"},
                    "cluster": {"name": "bench", "listen": f"127.0.0.1:{peers[n]}", "routes": routes},
                }
                file = folder / f"m{n}.conf"
                file.write_text(json.dumps(settings))
                member = stack.enter_context(subprocess.Popen([program, "--config", file], stderr=subprocess.DEVNULL))
                stack.callback(member.kill)
            urls = [f"nats://127.0.0.1:{port}" for port in clients]
            leader = await cls._create_queue(urls[0], workers)
            yield cls(rotated(urls, leader), workers)

    @staticmethod
    async def _create_queue(url: str, workers: int) -> int:
        """Returns the member that orders the commands."""

        async def call(name: str, body: dict[str, Any]) -> Any:
            """Repeats a call until the members have elected a leader for it."""
            async with asyncio.timeout(TIMEOUT):
                while True:
                    with contextlib.suppress(nats.errors.Error, RuntimeError):
                        return checked(await client.request(f"$JS.API.{name}", json.dumps(body).encode(), timeout=1))
                    await asyncio.sleep(0.05)

        async def ignore(_: Exception) -> None:
            """The member may not listen yet."""

        commands = {"name": "COMMANDS", "subjects": ["commands.*"], "retention": "workqueue"}
        results = {"name": "RESULTS", "subjects": ["results.>"], "republish": {"src": "results.>", "dest": "stored.>"}}
        consumer: dict[str, str | int] = {"durable_name": WORKERS, "deliver_subject": WORKERS, "deliver_group": WORKERS}
        consumer |= {"ack_policy": "explicit", "max_ack_pending": 1 if workers == 1 else -1}
        async with await nats.connect(url, error_cb=ignore, reconnect_time_wait=0.2) as client:
            for stream in (commands, results):
                await call(f"STREAM.CREATE.{stream['name']}", {**stream, "num_replicas": MEMBERS})
            await call(f"CONSUMER.CREATE.COMMANDS.{WORKERS}", {"stream_name": "COMMANDS", "config": consumer})
            return int((await call("STREAM.INFO.COMMANDS", {}))["cluster"]["leader"])

    async def work(self, first_member: int) -> None:
        async def complete(client: nats.NATS, command: Msg) -> None:
            """Stores the result of a command, and then removes the command from the queue."""
            result = json.dumps(json.loads(command.data)["number"]).encode()
            checked(await client.request(command.subject.replace("commands.", "results."), result, timeout=TIMEOUT))
            await client.publish(command.reply)

        async def subscribe(url: str) -> None:
            async def receive(command: Msg) -> None:
                tasks.create_task(complete(client, command))

            client = await nats.connect(url)
            await client.subscribe(WORKERS, WORKERS, receive)

        async with asyncio.TaskGroup() as tasks:
            for number in range(self.workers):
                await subscribe(self.urls[(first_member + number) % MEMBERS])
            await asyncio.Event().wait()

    @contextlib.asynccontextmanager
    async def sender(self, member: int) -> AsyncIterator[Send]:
        results = collections.defaultdict[str, asyncio.Queue[bytes]](asyncio.Queue)

        async def receive(result: Msg) -> None:
            results[result.subject].put_nowait(result.data)

        async def send(sender: int, payload: dict[str, Any]) -> Any:
            checked(await client.request(f"commands.{sender}", json.dumps(payload).encode(), timeout=TIMEOUT))
            # Skips the second result of a command that was delivered again.
            while (result := json.loads(await results[f"stored.{sender}"].get())) != payload["number"]:
                pass
            return result

        async with await nats.connect(self.urls[member % MEMBERS]) as client:
            await client.subscribe("stored.*", cb=receive)
            yield send


def checked(response: Msg) -> Any:
    answer = json.loads(response.data)
    if "error" in answer:
        raise RuntimeError(answer["error"])
    return answer


def free_ports() -> Iterator[int]:
    for port in random.sample(PORTS, len(PORTS)):
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


def work(queue: Regent | Nats, first_member: int) -> None:
    asyncio.run(queue.work(first_member))


async def load(send: Send, senders: int, size: int, seconds: float) -> dict[str, float]:
    """Lets each sender send one command after the other."""
    numbers, text = itertools.count(), "v" * size
    times: list[float] = []

    async def keep_sending(sender: int, end: float) -> None:
        while True:
            number, start = next(numbers), time.perf_counter()
            assert await send(sender, {"number": number, "text": text}) == number
            times.append(time.perf_counter() - start)
            if time.perf_counter() >= end:
                return

    async def send_for(duration: float) -> None:
        times.clear()
        end = time.perf_counter() + duration
        async with asyncio.timeout(TIMEOUT + duration):
            await asyncio.gather(*(keep_sending(sender, end) for sender in range(senders)))

    await send_for(0)  # waits for the workers
    await send_for(WARM_UP_SECONDS)
    start, cpu = time.perf_counter(), time.process_time()
    await send_for(seconds)
    rate = len(times) / (time.perf_counter() - start)
    cost = {"sender's CPU, ms": 1000 * (time.process_time() - cpu) / len(times)}
    return {"median ms": 1000 * statistics.median(times), **cost} if senders == 1 else {"commands/s": rate, **cost}


async def measure(
    system: type[Regent | Nats], args: argparse.Namespace, shape: tuple[int, int], size: int, turn: int
) -> dict[str, float]:
    """In each third turn, the first worker is connected to the leader. So are the senders, in another turn."""
    senders, workers = shape
    # Otherwise this cluster would wait for the cached data of the previous one.
    os.sync()
    with tempfile.TemporaryDirectory(dir=args.data) as folder:
        async with system.start(args.regent if system is Regent else args.nats, Path(folder), workers) as queue:
            worker = multiprocessing.get_context("spawn").Process(target=work, args=(queue, turn))
            worker.start()
            try:
                async with queue.sender(turn + 1) as send:
                    return await load(send, senders, size, args.seconds)
            finally:
                worker.kill()
                worker.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    parser.add_argument("--nats", required=True, help="path of nats-server")
    parser.add_argument("--data", default="target", help="folder on the disk to measure [default: target]")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each kind [default: 3]")
    parser.add_argument("--seconds", type=float, default=5, help="duration of a measurement [default: 5]")
    args = parser.parse_args()
    args.data = Path(args.data).resolve()

    samples = collections.defaultdict[str, dict[type, list[float]]](lambda: {Nats: [], Regent: []})
    for turn, (label, size), shape in itertools.product(range(args.rounds), PAYLOAD_BYTES.items(), SHAPES):
        for system in (Nats, Regent) if turn % 2 == 0 else (Regent, Nats):
            for metric, value in asyncio.run(measure(system, args, shape, size, turn)).items():
                row = f"{label}, {shape[0]} to {shape[1]}, {metric}"
                print(f"{system.__name__}: {row}: {value:.2f}", flush=True)
                samples[row][system].append(value)

    print("\n| | NATS | Regent | Regent / NATS |\n| --- | ---: | ---: | ---: |")
    for row, values in samples.items():
        peer, own = statistics.median(values[Nats]), statistics.median(values[Regent])
        print(f"| {row} | {peer:.2f} | {own:.2f} | {own / peer:.2f} |")


if __name__ == "__main__":
    main()
