"""Converts arguments to the fields of requests."""

import math
from typing import Any


def without_none(**fields: object) -> dict[str, Any]:
    """Omits the fields that are not set, because an older node rejects those that it does not know."""
    return {name: value for name, value in fields.items() if value is not None}


def duration(argument: str, seconds: float | None) -> str | None:
    if seconds is None:
        return None
    if isinstance(seconds, str) or not 0 < seconds < math.inf:
        raise ValueError(f"{argument} must be a positive number of seconds, not {seconds!r}")
    return f"{round(seconds * 1000)}ms"
