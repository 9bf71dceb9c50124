#!/usr/bin/env bash
# Writes the frozen files of a release: tests/blackbox/frozen/freeze.sh BINARY FOLDER.
# Needs root, curl, jq, libfaketime, openssl and the sandbox.
#
#   data.tar.gz     data folder of one of two voters: a snapshot, and log entries with all records
#   state.backup    backup of the same state
#   recovery-key    key of that backup
#   data.json       responses of the API for that state, by path
#   restored.json   the part of these responses that neither a restore nor time changes
#   machine.tar.gz  a machine of `regent init --dir` in another cluster, with its store and its agent; also a stored login, a join
#                   token, and a backup that is older than the saves
#
# One of two voters has no quorum. It proposes nothing, so its records never expire. tests/blackbox/frozen.rs opens the files.
set -euo pipefail
# Namespaces keep the name and the id of this machine out of the files.
[ -n "${IS_UNSHARED-}" ] ||
    exec env -i PATH=/usr/sbin:/usr/bin IS_UNSHARED=1 unshare --uts --mount sh -ec 'hostname frozen; exec "$@"' - "$0" "$@"
regent=$(realpath "${1:?usage: freeze.sh BINARY FOLDER}")
mkdir "${2:?usage: freeze.sh BINARY FOLDER}" # fails if it exists: the files of a published release never change
out=$(realpath "$2")
work=$(mktemp -d /tmp/frozen.XXXXXX)
cd "$work"
echo frozen >machine-id
[ ! -e /etc/machine-id ] || mount --bind machine-id /etc/machine-id
umask 077
finish() {
    local status=$?
    jobs -p | xargs -r kill -9 2>/dev/null || true
    if ((status)); then echo "failed; the logs are in $work" >&2; else rm -rf "$work"; fi
}
trap finish EXIT
trap 'exit 1' INT TERM

host=127.$((RANDOM % 250 + 1)).$((RANDOM % 250)).1
export REGENT_URL=http://$host:8001 REGENT_TOKEN=frozen-token-of-the-admin
echo "$REGENT_TOKEN" >token
echo frozen-secret-of-the-cluster >secret

# api METHOD PATH [BODY]
api() {
    curl -sS --fail-with-body --noproxy '*' -X "$1" "$REGENT_URL/api/v1/$2" -H "Authorization: Bearer $REGENT_TOKEN" \
        -H "Idempotency-Key: $(openssl rand -hex 8)" ${3:+--json "$3"}
}
write() { api "$@" >response || { echo "$1 $2: $(cat response)" >&2 && return 1; }; }
holds() { { api GET "$1" || true; } 2>/dev/null | jq -en "input | $2" >/dev/null 2>&1; }
# retry COMMAND...
retry() {
    for _ in $(seq 150); do
        if "$@"; then return; fi
        sleep 0.2
    done
    echo "timed out waiting for: $*" >&2 && return 1
}
# await PATH CONDITION
await() { retry holds "$@" || { api GET "$1" >&2 && return 1; }; }
# node ID FOLDER FLAGS...
node() {
    "$regent" server --node-id "$1" --data "$2" --http "$host:800$1" --peer "$host:700$1" --election-timeout 3s "${@:3}" \
        >>"$2.log" 2>&1 &
}
# session NAME FIELDS CONDITION
session() {
    write POST sessions "$(jq -n "{name: \"$1\", user: \"alice\", template: \"plain\"} + {$2}")"
    await "sessions/$1" "$3"
}
base64url() { openssl base64 -A | tr '+/' '-_' | tr -d =; }

# A restore leaves a snapshot and a record of its own.
node 1 first --members "1=$host:7001" --cluster-secret-file secret --bootstrap-token-file token
await users .total
"$regent" cluster backup first.backup >/dev/null
kill $! && wait $!
"$regent" cluster restore first.backup --data data --node-id 1 --peer "$host:7001" --http "$REGENT_URL" --keep-tokens \
    --old-cluster-is-dead >/dev/null
node 1 data --members "1=$host:7001" --cluster-secret-file secret --home-store store
first=$!
await users .total
write POST cluster/confirm-accounts
"$regent" cluster add 2>/dev/null >./join
node 2 second --join "$REGENT_URL" --join-token-file join --session-domain localhost
second=$!
await cluster '[.members[] | select(.voter)] | length == 2'

write PUT cluster/budget '{"budget": "3Gi"}'
write PUT cluster/default-quota '{"sessions": 30, "cpu": "32", "memory": "32Gi", "disk": "1Ti", "gpu": 4}'
write POST users '{"username": "alice", "password": "frozen-password", "role": "user",
    "quota": {"sessions": 20, "cpu": "16", "memory": "16Gi"}}'
write POST users '{"username": "carol", "password": "frozen-password", "quota": {"disk": "10Gi"}}'
write POST users '{"username": "gone", "password": "frozen-password"}'
write PATCH users/carol/quota '{"sessions": 5}'
write PUT users/alice/groups '{"groups": ["staff"]}'
write POST auth/login '{"username": "alice", "password": "frozen-password"}'
write POST tokens '{"user": "alice", "description": "expires", "expiresIn": "1h"}'
write POST tokens '{"user": "alice", "description": "stays", "permanent": true}'
write POST tokens '{"join": "agent:worker-*", "description": "for agents", "expiresIn": "1h"}'

alice=$(jq -r .token <<<"$(api POST tokens '{"user": "alice", "expiresIn": "1h"}')")
REGENT_TOKEN=$alice write PUT secrets/own '{"value": "of alice"}'
write PUT 'secrets/shared?scope=templates' '{"value": "of templates"}'
write PUT secrets/deleted '{"value": "gone"}'
write DELETE secrets/deleted

openssl genrsa -out key.pem 2048 2>/dev/null
modulus=$(openssl rsa -in key.pem -noout -modulus | cut -d= -f2 | basenc --base16 -d | base64url)
write PUT identity-providers/company '{"issuer": "https://id.example.org", "audiences": ["regent"], "userClaim": "sub",
    "keys": {"keys": [{"kty": "RSA", "kid": "1", "alg": "RS256", "e": "AQAB", "n": "'"$modulus"'"}]}, "groupsClaim": "groups",
    "clientId": "regent", "clientSecret": "frozen", "deviceClientId": "cli", "deviceClientSecret": "frozen",
    "rules": [{"claims": {"groups": ["ops", "sre-*"]}, "role": "operator", "quota": {"sessions": 9, "disk": "1Gi"}}]}'
jwt=$(printf '{"alg": "RS256", "kid": "1"}' | base64url).$(jq -cjn '(now | floor) as $now |
    {iss: "https://id.example.org", aud: "regent", sub: "bob", name: "Bob B.", groups: ["ops"], iat: $now, exp: ($now + 300)}' | base64url)
write POST auth/jwt '{"jwt": "'"$jwt.$(printf %s "$jwt" | openssl dgst -sha256 -sign key.pem | base64url)"'"}'
write PUT users/bob/role '{"role": "user"}'

write POST templates '{"metadata": {"name": "plain"},
    "spec": {"command": ["sleep"], "args": ["600"], "defaultResources": {"cpu": "10m", "memory": "64Mi"}}}'
write POST templates '{"metadata": {"name": "full", "labels": {"a": "b"}}, "spec": {"displayName": "Full",
    "icon": "data:image/gif;base64,R0lGODlhAQABAAAAACw=", "command": ["sh", "-c"], "args": ["exec sleep 600"],
    "env": [{"name": "A", "value": "b"}, {"name": "SHARED", "secret": "shared"}],
    "defaultResources": {"cpu": "10m", "memory": "64Mi"}, "allowExec": false,
    "allowArgs": true, "allowEnv": true,
    "allowedUsers": ["alice"], "allowedGroups": ["staff"], "persistentHome": true, "idleTimeout": "2h",
    "restart": "on-failure", "maxRestarts": 3, "onHostLost": "replace", "exclusive": true, "hibernate": "restart"}}'
write POST templates '{"metadata": {"name": "closed"}, "spec": {"command": ["true"], "allowedUsers": []}}'
write POST templates '{"metadata": {"name": "image"}, "spec": {"baseImage": "example.org/image:1", "network": "none",
    "ports": [{"name": "web", "containerPort": 8443, "appProtocol": "https"}], "security": {"runtime": "runsc"}}}'
write POST templates '{"metadata": {"name": "sized"}, "spec": {"baseImage": "example.org/image:1", "allowImage": true,
    "allowedImages": ["python:*"], "defaultResources": {"cpu": "1", "cpuRequest": "100m", "gpu": 1}, "shmSize": "64Mi",
    "sizes": [{"name": "small"}, {"name": "large", "description": "Two GPUs", "resources": {"memory": "1Gi", "gpu": 2},
        "placement": {"labels": {"gpu": "yes"}}, "allowedGroups": ["staff"]}],
    "folders": [{"name": "team", "mountPath": "/shared/team", "writers": ["staff"]}], "placement": {"region": "eu"},
    "whenFull": "queue", "hibernate": "pause", "stopAfter": "12h", "maxSessionDuration": "48h", "restoreExact": true,
    "ports": [{"containerPort": 8080, "host": "localhost:8080", "viewer": "app"}], "healthCheck": {"http": {"path": "/up"}},
    "podTemplate": {"metadata": {"labels": {"a": "b"}}}, "storageClass": "fast"}}'

write POST agents/register '{"agentId": "away", "platform": "docker", "region": "eu", "labels": {"gpu": "yes"},
    "capacity": {"maxSessions": 5, "cpu": "4", "memory": "8Gi"}, "allowedUsers": ["alice"], "allowedGroups": ["staff"],
    "senders": {"users": ["alice"], "groups": ["staff"]}}'
write POST agents/register '{"agentId": "reserved", "platform": "docker", "allowedUsers": []}'
write POST agents/away/commands '{"action": "waits", "payload": {"a": 1}, "expiresIn": "1h"}'
write POST agents/away/commands '{"action": "cancelled", "timeout": "1m", "maxAttempts": 2}'
for step in cancel retry cancel; do write POST "commands/$(jq -r .commandId response)/$step"; done
write POST agents/register '{"agentId": "away", "labels": {"role": "web"}}'
write POST rollouts '{"name": "waits", "labels": {"role": "web"}, "action": "deploy", "payload": {"a": 1}, "maxParallel": 1}'
write POST tokens '{"join": "agent:web-*", "expiresIn": "1h", "labels": {"role": "web"}, "senders": {"users": ["alice"]}}'
write POST agents/away/cordon
write POST agents/register '{"agentId": "worker", "platform": "process", "region": "eu", "labels": {"disk": "fast"}}'
api POST agents/worker/token | jq -r .token >agent.token
mkdir -m 777 team
"$regent" agent run --agent-id worker --servers "$REGENT_URL" --token-file agent.token --data agent --isolation sandbox \
    --shared-storage shared --folder "team=$work/team" --lifeline "$$:$(cut -d' ' -f22 /proc/$$/stat)" >agent.log 2>&1 &
agent=$!
await agents/worker '.status == "online"'

session running 'template: "full", env: {B: "c"}, tags: ["one", "two"], maxSessionDuration: "8h",
    placement: {platform: "process", region: "eu", labels: {disk: "fast"}}' '.state == "running"'
write POST sessions/running/share '{"user": "bob"}'
write POST sessions/running/share '{"group": "staff"}'
# A browser reserves the name of a session.
link=$(REGENT_URL=http://$host:8002 api POST sessions/running/open '{}' | jq -r .url)
curl -sS --fail --noproxy '*' --connect-to "::$host:8002" "$link"
REGENT_TOKEN=$alice session keyed 'secrets: {OWN: "own"}' '.state == "running"'
session hibernated 'tags: ["kept"]' '.state == "running"'
write PUT sessions/hibernated/hibernate
await sessions/hibernated '.state == "hibernated"'
session terminated 'persistentHome: true' '.state == "running"'
write DELETE sessions/terminated
await sessions/terminated '.state == "terminated"'
session failed 'template: "full", home: "second", args: ["echo last words; exit 3"]' '.state == "failed"'
session pending 'template: "image", whenFull: "queue"' '.state == "pending"'
session sized 'template: "sized", size: "large"' '.state == "pending"'

# Homes on shared storage are not saved, so this one needs another agent.
write POST agents/register '{"agentId": "saver", "platform": "process", "labels": {"disk": "own"}}'
api POST agents/saver/token | jq -r .token >saver.token
"$regent" agent run --agent-id saver --servers "$REGENT_URL" --token-file saver.token --data saver --isolation sandbox \
    --lifeline "$$:$(cut -d' ' -f22 /proc/$$/stat)" >saver.log 2>&1 &
saver=$!
await agents/saver '.status == "online"'
write POST templates '{"metadata": {"name": "saved"},
    "spec": {"command": ["sleep", "600"], "saveInterval": "1h", "saveExclude": ["/.cache"], "stopTimeout": "5s",
    "network": "public", "allowedNetworks": ["10.9.0.0/24"], "defaultResources": {"cpu": "10m", "disk": "100Mi"},
    "parameters": [{"name": "SIZE", "default": "small", "choices": ["small", "large"]}]}}'
session saved 'template: "saved", home: "work", parameters: {SIZE: "large"}, placement: {labels: {disk: "own"}}' '.state == "running"'
write POST 'homes/work/save?user=alice' '{"snapshot": "first"}'
await 'homes/work?user=alice' '.snapshots | length == 1'
write POST 'homes/work/clone?user=alice' '{"name": "copy", "snapshot": "first"}'
session emptied 'template: "saved", user: "carol", placement: {labels: {disk: "own"}}' '.state == "running"'
write POST sessions/emptied/restart '{"emptyHome": true}'
await sessions/emptied '.state == "running" and .generation == 2'
session discarded 'restart: "never", placement: {labels: {disk: "own"}}' '.state == "running"'
"$regent" session exec discarded -- touch file
write DELETE sessions/discarded
await sessions/discarded '.state == "terminated"'
session orphan 'user: "gone", home: "kept", placement: {labels: {disk: "own"}}' '.state == "running"'
write DELETE users/gone
await sessions/orphan '.state == "terminated"'
write POST agents/saver/drain '{"deadline": "1h"}'

write PUT lease-prefixes/jobs%2F '{"users": ["admin", "alice"], "agents": ["worker"]}'
write POST leases/jobs%2Fnightly/acquire '{"holder": "first", "ttlMs": 3600000}'
api POST leases/jobs%2Fnightly/acquire '{"holder": "second", "ttlMs": 60000, "waitMs": 60000}' >/dev/null 2>&1 &
await leases/jobs%2Fnightly '.candidates | length == 1'
# Deleting an agent trims its commands.
write POST agents/register '{"agentId": "deleted"}'
write POST agents/deleted/commands "$(jq -n '{action: "trimmed", payload: ("x" * 1000)}')"
write DELETE agents/deleted
write POST agents/worker/commands '{"action": "unknown"}'
await "commands/$(jq -r .commandId response)" '.status == "failed"'
write POST rollouts '{"name": "failed", "labels": {"disk": "fast"}, "region": "eu", "action": "unknown", "timeout": "1m"}'
await rollouts/failed '.status == "failed"'
write PUT lease-prefixes/read%2F '{"readers": ["alice"]}'

"$regent" cluster recovery-key >"$out/recovery-key"
kill -9 "$second"
await users '.code == "no_quorum"'
"$regent" cluster backup --stale "$out/state.backup"
for path in users tokens identity-providers templates agents sessions homes commands rollouts rollouts/failed/agents leases lease-prefixes cluster/default-quota; do
    api GET "$path?consistency=stale" | jq --arg path "$path" '{($path): .}'
done >responses
api GET 'secrets?scope=templates&consistency=stale' | jq '{"secrets?scope=templates": .}' >>responses
api GET cluster | jq '{cluster: {clusterId, formerClusterIds, featureLevel, members: [.members[] | {id, voter, since}]}}' >>responses
# These values are in the memory of a node, and not in its data.
jq -s 'add | del(.. | objects | .remainingMs, .lastHeartbeat, .lastActivity, .diskFree, .diskTotal)' responses >all
# With `min_index`, a node that has just started responds only after it has applied its log.
revision=$(curl -fsS --noproxy '*' -o /dev/null -w '%header{x-regent-index}' "$REGENT_URL/api/v1/cluster" \
    -H "Authorization: Bearer $REGENT_TOKEN")
jq --arg query "consistency=stale&min_index=$revision" \
    'with_entries(.key += (if .key | contains("?") then "&" else "?" end) + $query)' all >"$out/data.json"
jq '{users: (.users | del(.users[].used)), "identity-providers": ."identity-providers", templates,
    "secrets?scope=templates": ."secrets?scope=templates",
    "lease-prefixes": ."lease-prefixes", "cluster/default-quota": ."cluster/default-quota",
    agents: {agents: [.agents.agents[] | {agentId, platform, region, labels, capacity, allowedUsers, allowedGroups}]},
    "sessions/hibernated": (.sessions.sessions[] | select(.name == "hibernated") | {name, user, template, tags, createdAt})
}' all >"$out/restored.json"
kill "$first" && wait "$first"
kill "$agent" "$saver"
tar --owner=0 --group=0 --numeric-owner -czf "$out/data.tar.gz" data

# The machine lives five years ago. All that can expire has then expired, so its tests take the same path at every date.
past=(env LD_PRELOAD="$(echo /usr/lib/*/faketime/libfaketimeMT.so.1)" FAKETIME=-5y FAKETIME_DONT_FAKE_MONOTONIC=1)
as_root() { "${past[@]}" REGENT_CONFIG=node.toml "$regent" "$@"; }
prints() { as_root "${@:2}" 2>&1 | grep -- "$1" >/dev/null; }
# home NAME
home() {
    as_root session create plain --name "$1" --home "$1" --wait
    as_root session exec "$1" -- sh -c 'echo first >saved.txt; echo local >unsaved.txt'
    as_root home snapshot "$1" first
    as_root session exec "$1" -- sh -c 'echo second >saved.txt'
    as_root home snapshot "$1" second
    as_root session delete "$1" --wait
}
unset REGENT_URL REGENT_TOKEN
mkdir machine && cd machine
exec >../machine.log
export XDG_CONFIG_HOME=$PWD/client
"${past[@]}" "$regent" init --dir . --name m1 --address "$host" --http-port 8003 --peer-port 7003
"${past[@]}" "$regent" server --config node.toml >../m1-node.log 2>&1 &
first=$!
retry test ! -e node/first-machine.json
as_root cluster rotate-keys
"${past[@]}" "$regent" agent run --config agent.toml --lifeline "$$:$(cut -d' ' -f22 /proc/$$/stat)" >../m1-agent.log 2>&1 &
agent=$!
retry prints online agent list
as_root template apply -f - <<<'{"metadata": {"name": "plain"}, "spec": {"command": ["sleep", "600"],
    "saveExclude": ["/unsaved.txt"], "defaultResources": {"cpu": "10m", "memory": "256Mi"}}}'
export REGENT_PASSWORD=frozen-password
as_root user create anna --role admin
"${past[@]}" "$regent" login anna --url "https://$host:8003" --ca-file ca.pem
# The stored login gets a token that does not expire.
sed -i "s/\"token\": \"[^\"]*\"/\"token\": \"$(as_root token create --user anna --permanent)\"/" client/regent/contexts.json
as_root cluster add --agent >join-token
as_root cluster recovery-key >./recovery-key

home deleted
as_root cluster backup old.backup
home kept
home trashed
as_root home delete trashed
as_root home delete deleted --now
retry prints 'trashed~' cluster read-store homes --recovery-key-file recovery-key
retry compgen -G 'homes/manifests/*/deleted/*'
kill "$agent" && wait "$agent"
kill "$first" && wait "$first"
# Each test has its own folder and ports.
sed -i "s|$PWD|@FOLDER@|g; s|$host:8003|@HTTP@|g; s|$host:7003|@PEER@|g" node.toml agent.toml client/regent/contexts.json
tar --owner=0 --group=0 --numeric-owner --exclude agent/ballast --exclude 'backups/*' -czf "$out/machine.tar.gz" -- *
chmod 644 "$out"/*
