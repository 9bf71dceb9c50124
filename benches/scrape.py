#!/usr/bin/env python3
"""Prints the CPU time of a scrape, of a status and of an idle node, with 10,000 agents and 100,000 sessions.

    benches/scrape.py OLD/regent target/release/regent

The first program creates the records, and each one then runs on them. All agents are offline with sessions, so each is a problem.
"""

import argparse
import json
import os
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from dev_cluster import DevCluster, until

AGENTS = 10_000
SESSIONS_EACH = 10
REQUESTS = 100
IDLE_SECONDS = 30


def add_agent(cluster, number):
    """Connects an agent for as long as its sessions are being placed."""
    name = f"agent-{number}"
    agent = {"agentId": name, "labels": {"group": name}, "capabilities": {"runs": ["command"]}}
    cluster.api("POST", "agents/register", agent)
    node = urlsplit(cluster.file["nodes"][0]["http"])
    with socket.create_connection((node.hostname, node.port)) as connection:
        head = [
            f"GET /api/v1/agents/connect?agent_id={name}&protocol=3 HTTP/1.1",
            f"Host: {node.netloc}",
            f"Authorization: Bearer {cluster.file['admin_token']}",
            "Connection: Upgrade",
            "Upgrade: websocket",
            "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
        ]
        connection.sendall("\r\n".join([*head, "", ""]).encode())
        assert connection.recv(4096).startswith(b"HTTP/1.1 101")
        hello = json.dumps({"type": "hello", "payload": {"protocol": 3, "sessions": []}}).encode()
        # A text frame with a mask of zeros.
        connection.sendall(bytes([0x81, 0x80 | len(hello), 0, 0, 0, 0]) + hello)
        until(lambda: cluster.is_online(name), 0.05)
        for n in range(SESSIONS_EACH):
            cluster.create(f"session-{number}-{n}", name, "sleep")


def cpu_ms(cluster, work):
    def used():
        fields = Path(f"/proc/{cluster.file['nodes'][0]['pid']}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) * 1000 / os.sysconf("SC_CLK_TCK")

    before = used()
    work()
    return used() - before


def cost_of(cluster, path):
    return cpu_ms(cluster, lambda: [cluster.request("GET", path).read() for _ in range(REQUESTS)]) / REQUESTS


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("programs", nargs="+", help="paths of builds of regent, the oldest first")
    programs = parser.parse_args().programs
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "dev"
        with DevCluster.start(programs[0], data, "--nodes", "1") as cluster, ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda number: add_agent(cluster, number), range(AGENTS)))
        for program in programs:
            with DevCluster.start(program, data, "--nodes", "1") as cluster:
                scrape = cost_of(cluster, "/metrics")
                status = cost_of(cluster, "/api/v1/cluster")
                idle = cpu_ms(cluster, lambda: time.sleep(IDLE_SECONDS)) / IDLE_SECONDS
                print(f"{program}: scrape {scrape:.1f} ms, status {status:.1f} ms, idle {idle:.1f} ms per second")


if __name__ == "__main__":
    main()
