"""The guard and the schedule decide like those of the other languages."""

import json
from typing import Any

import pytest
from cluster import ROOT

from regent_client._guard import Guard, Schedule


def cases(name: str) -> list[Any]:
    return [pytest.param(case, id=case["name"]) for case in json.loads((ROOT / "clients/vectors" / name).read_text())]


@pytest.mark.parametrize("case", cases("guard.json"))
def test_guard(case: dict[str, Any]) -> None:
    guard = Guard(case["ttlMs"])
    for step in case["steps"]:
        if step["op"] == "sent":
            assert guard.record_sent(step["now"]) == step["seq"]
        elif step["op"] == "ack":
            assert guard.record_ack(step["seq"], step["ttlMs"]) == step["extended"]
        elif step["op"] == "lost":
            guard.lost()
        else:
            assert (step["op"], guard.is_valid(step["now"])) == ("check", step["valid"])
        assert (guard.valid_until, guard.next_keepalive) == (step["validUntil"], step["nextKeepalive"]), step


@pytest.mark.parametrize("case", cases("schedule.json"))
def test_schedule(case: dict[str, Any]) -> None:
    guard = Guard(case["ttlMs"])
    schedule = Schedule(guard, case["servers"], case["first"])
    for step in case["steps"]:
        if step["op"] == "send":
            seq = guard.record_sent(step["now"])
            assert (seq, schedule.next_node(step["now"], seq)) == (step["seq"], step["server"])
        elif step["op"] == "ack":
            if guard.record_ack(step["seq"], step["ttlMs"]):
                schedule.record_success(step["server"], step["seq"])
        else:
            assert step["op"] == "fail"
            schedule.record_failure(step["server"], step["now"])
        assert (guard.valid_until, schedule.next_due()) == (step["validUntil"], step["nextDue"]), step
