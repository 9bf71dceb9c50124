"""Encodes the frames that an agent sends.

Invariant: the node can read each frame, whatever a handler returns or raises.
"""

import json
import traceback
from collections.abc import Mapping
from typing import Any

from ._handlers import RunKey, printable

MAX_RESULT_BYTES = 512 << 10
MAX_RESULT_DEPTH = 100
# Characters of an error that are sent. The cluster stores no more.
MAX_ERROR_CHARS = 2_000

to_text = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode


def encode(kind: str, payload: Mapping[str, Any]) -> bytes:
    return to_text({"type": kind, "payload": payload}).encode()


def about(key: RunKey, kind: str, **fields: object) -> bytes:
    """Returns a frame about a run."""
    return encode(kind, {"commandId": key[0], "run": key[1], **fields})


def complete(key: RunKey, result: object) -> bytes:
    """Returns the frame for a result. Raises if the result is no JSON."""
    too_deep = f"the result has more than {MAX_RESULT_DEPTH} levels of nesting"
    try:
        text = to_text(result).encode()
    except RecursionError:
        return _omitted(key, too_deep)
    if len(text) > MAX_RESULT_BYTES:
        return _omitted(key, f"the result has {len(text)} bytes of JSON; the maximum is {MAX_RESULT_BYTES}")
    # Few brackets mean few levels, and counting is much faster than a walk.
    if text.count(b"[") + text.count(b"{") > MAX_RESULT_DEPTH and is_deeper(result, MAX_RESULT_DEPTH):
        return _omitted(key, too_deep)
    command_id = to_text(key[0]).encode()
    return b'{"type":"complete","payload":{"commandId":%b,"run":%d,"result":%b}}' % (command_id, key[1], text)


def _omitted(key: RunKey, reason: str) -> bytes:
    # The handler has done its work. A node that does not know `omitted` stores the note.
    return about(key, "complete", omitted=reason, result={"omitted": reason})


def is_deeper(value: object, levels: int) -> bool:
    if not isinstance(value, dict | list | tuple):
        return False
    elements = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(is_deeper(element, levels - 1) for element in elements)


def failed(key: RunKey, error: str) -> bytes:
    return about(key, "failed", error=printable(error, MAX_ERROR_CHARS))


def stopped(key: RunKey, error: str) -> bytes:
    """Returns the frame for a handler that has given up after a request to stop, or was never started."""
    return about(key, "failed", error=printable(error, MAX_ERROR_CHARS), stopped=True)


def describe(exception: BaseException) -> str:
    return "".join(traceback.format_exception_only(exception)).strip()
