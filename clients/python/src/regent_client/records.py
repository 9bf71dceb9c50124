"""Types of the JSON of sessions, homes, secrets, agents, commands and rollouts, for editors and type checkers.

The OpenAPI document explains the fields. Times are RFC 3339. A newer cluster can send further fields and states.
"""

from typing import Any, NotRequired, TypedDict


class Resources(TypedDict):
    cpu: NotRequired[str | None]
    cpuRequest: NotRequired[str | None]
    memory: NotRequired[str | None]
    disk: NotRequired[str | None]
    gpu: NotRequired[int | None]


class SessionFolder(TypedDict):
    name: str
    writable: bool


class SessionStatus(TypedDict):
    phase: str
    url: str | None
    message: str
    lastActivity: str | None


class SessionExit(TypedDict):
    code: int | None
    signal: int | None
    outOfMemory: bool
    outOfDisk: bool
    unhealthy: bool
    fenced: bool


class SharedWith(TypedDict):
    users: list[str]
    groups: list[str]


class SessionRecord(TypedDict):
    name: str
    id: int
    user: str
    template: str
    state: str
    reason: str
    status: SessionStatus
    tags: list[str]
    createdAt: str
    updatedAt: str
    deleted: bool
    agentId: str | None
    agentOffline: bool
    isolation: str | None
    sleep: str | None
    outdated: bool
    size: str | None
    folders: list[SessionFolder]
    resources: Resources
    ports: list[dict[str, Any]]
    sharedWith: SharedWith
    metadata: Any
    program: NotRequired[dict[str, Any] | None]
    programRuns: bool
    exit: SessionExit | None
    lastOutput: str | None
    generation: int
    restart: str
    restarts: int
    onHostLost: str
    exclusive: bool
    idleTimeout: str | None
    stopAfter: str | None
    maxSessionDuration: str | None
    drainDeadline: str | None
    persistentHome: bool
    home: str | None
    filesKeptUntil: str | None
    savedAt: NotRequired[str]
    saveStatus: NotRequired[str]


class Snapshot(TypedDict):
    name: str
    createdAt: str
    bytes: int
    exact: bool
    partial: bool
    atRisk: bool


class SavedFile(TypedDict):
    name: str
    kind: str
    bytes: int
    modifiedAt: str


class HomeRecord(TypedDict):
    name: str
    id: int
    user: str
    template: str
    state: str
    locked: bool
    createdAt: str
    keptUntil: str | None
    agentId: str | None
    storage: str | None
    session: str | None
    bytes: int | None
    savedAt: str | None
    snapshots: list[Snapshot]
    saving: bool
    saveLost: bool
    saveError: str | None
    skipped: str | None
    notices: list[str]
    transfer: str | None


class CommandProgress(TypedDict):
    message: str
    percent: float | None
    at: str


class StopRequest(TypedDict):
    cause: str
    at: str


class CommandRun(TypedDict):
    run: int
    status: str
    attempts: int
    replica: str | None
    error: str | None
    sentAt: str | None
    completedAt: str | None


class CommandRecord(TypedDict):
    commandId: str
    agentId: str
    sessionId: str | None
    action: str
    payload: Any
    sender: str | None
    status: str
    error: str | None
    attempts: int
    run: int
    createdAt: str
    sentAt: str | None
    acknowledgedAt: str | None
    completedAt: str | None
    result: Any
    trimmed: NotRequired[bool]
    revision: NotRequired[int]
    timeout: NotRequired[str | None]
    maxAttempts: NotRequired[int | None]
    replica: NotRequired[str | None]
    progress: NotRequired[CommandProgress | None]
    stopRequested: NotRequired[StopRequest | None]
    runs: NotRequired[list[CommandRun]]
    rollout: NotRequired[str | None]


class RolloutCounts(TypedDict):
    total: int
    waiting: int
    # The part of `waiting` that is offline or cordoned.
    unavailable: int
    running: int
    completed: int
    failed: int
    skipped: int


class RolloutRecord(TypedDict):
    name: str
    sender: str
    action: str
    # `None` in lists.
    payload: Any
    labels: dict[str, str]
    region: str | None
    maxParallel: int | None
    maxFailures: int | None
    timeout: str | None
    maxAttempts: int | None
    status: str
    reason: str | None
    counts: RolloutCounts
    createdAt: str
    expiresAt: str
    completedAt: str | None
    revision: int


class RolloutAgent(TypedDict):
    agentId: str
    status: str
    reason: str | None
    commandId: str | None
    result: Any
    trimmed: bool
    error: str | None


class Senders(TypedDict):
    users: list[str]
    groups: list[str]


class CommandQueue(TypedDict):
    waiting: int
    running: str | None


class AgentReplica(TypedDict):
    name: str
    node: int
    leader: bool
    tokenId: str
    address: str


class DrainStatus(TypedDict):
    complete: bool
    homes: int
    unsavedHomes: int
    details: list[str]


class AgentRecord(TypedDict):
    agentId: str
    platform: str
    region: str
    labels: dict[str, str]
    # The part of `labels` that the agent has given itself.
    ownLabels: NotRequired[dict[str, str]]
    metadata: Any
    status: str
    scheduling: str
    problem: NotRequired[str]
    isolation: str | None
    capacity: dict[str, Any]
    allocated: dict[str, Any]
    activeSessions: int
    queue: NotRequired[CommandQueue]
    drain: NotRequired[DrainStatus]
    senders: Senders
    node: int | None
    token: int | None
    lastHeartbeat: str | None
    connectedAt: str | None
    replicas: list[AgentReplica]


class SecretRecord(TypedDict):
    name: str
    user: NotRequired[str]
    updatedAt: str
