"""Delays of a replica that has no lease, between its attempts to connect.

They grow across terms, so that a fleet that overloads the nodes after an outage makes fewer attempts. `rejoin.rs` of
the Rust client has the same rules, and their reasons.
"""

from ._transport import backoff

INITIAL_BACKOFF = 0.2
MAX_BACKOFF = 10.0
# Lifetime from which a connection resets the delays.
STABLE_CONNECTION_MS = 15_000


class Rejoin:
    def __init__(self) -> None:
        self._delays = backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    def answered_for(self, milliseconds: int) -> None:
        """Records the time for which the node has answered on a connection."""
        if milliseconds >= STABLE_CONNECTION_MS:
            self._delays = backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    def next_delay(self) -> float:
        return next(self._delays)
