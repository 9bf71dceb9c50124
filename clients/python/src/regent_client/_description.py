"""The labels and metadata that an agent gives itself.

A node refuses a bad description long after the call that made it, so the limits are also checked here.

Invariant: the node can read the frame. A refused update changes nothing.
"""

import json
import threading
import unicodedata
from collections.abc import Mapping
from typing import Any

from . import _frames

MAX_LABELS = 64
MAX_LABEL_BYTES = 256
MAX_METADATA_BYTES = 64 << 10


class Description:
    def __init__(self) -> None:
        # The frame `describe`, once the program has set something. Each change replaces the object.
        self.frame: bytes | None = None
        self._fields: dict[str, Any] = {}
        self._lock = threading.Lock()

    def update(self, labels: Mapping[str, str] | None, metadata: Any) -> None:
        """Replaces the parts that are not `None` with copies."""
        changes: dict[str, Any] = {}
        if labels is not None:
            changes["labels"] = _checked_labels(labels)
        if metadata is not None:
            changes["metadata"] = _checked_metadata(metadata)
        if not changes:
            return
        with self._lock:
            self._fields |= changes
            frame = _frames.encode("describe", self._fields)
            if frame != self.frame:
                self.frame = frame


def _checked_labels(labels: Mapping[str, str]) -> dict[str, str]:
    if not isinstance(labels, Mapping):
        raise TypeError(f'labels must be a dictionary, such as {{"role": "web"}}, not {labels!r}')
    if len(labels) > MAX_LABELS:
        raise ValueError(f"an agent can have {MAX_LABELS} labels, not {len(labels)}")
    for key, value in labels.items():
        if not isinstance(key, str) or not isinstance(value, str):
            raise TypeError(f"the key and the value of a label must be strings, not {key!r} and {value!r}")
        if not key:
            raise ValueError("the key of a label must not be empty")
        if max(len(key.encode()), len(value.encode())) > MAX_LABEL_BYTES:
            raise ValueError(f"the key or the value of label {key!r} has more than {MAX_LABEL_BYTES} bytes")
        if any(unicodedata.category(character) == "Cc" for character in key + value):
            raise ValueError(f"label {key!r} with the value {value!r} contains a control character")
    return dict(labels)


def _checked_metadata(metadata: Any) -> Any:
    text = _frames.to_text(metadata).encode()
    if len(text) > MAX_METADATA_BYTES:
        raise ValueError(f"the metadata has {len(text)} bytes of JSON; the maximum is {MAX_METADATA_BYTES}")
    if _frames.is_deeper(metadata, _frames.MAX_RESULT_DEPTH):
        raise ValueError(f"the metadata has more than {_frames.MAX_RESULT_DEPTH} levels of nesting")
    return json.loads(text)
