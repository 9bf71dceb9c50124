# Sets up Regent in the guest, and creates and inspects sessions.
# shellcheck shell=bash disable=SC2154 # run.sh sets the paths.

agents=(sandbox docker)

regent() { timeout "$STEP_TIMEOUT" "$binary" "$@" < /dev/null; }

# Writes the settings below `root`. Both agents use the shipped unit and settings; drop-ins set what differs.
configure_cluster() {
  local agent units=$root/etc/systemd/system
  regent cert cluster --out "$work/cluster" --node "1=$GUEST" > /dev/null
  cp "$work"/cluster/node-1/* "$root/etc/regent"
  sed '/^[23] = /d' deploy/systemd/node.toml > "$root/etc/regent/node.toml"
  cp "$work/cluster/ca/ca.pem" "$root/etc/regent-agent"
  sed '/^servers/s/,.*/"/; /^isolation/d' deploy/systemd/agent.toml > "$root/etc/regent-agent/agent.toml"
  chroot "$root" sh -ec 'chown -R regent: /etc/regent; chown -R regent-agent: /etc/regent-agent'
  for agent in "${agents[@]}"; do
    mkdir "$units/regent-agent@$agent.service.d"
    cat > "$units/regent-agent@$agent.service.d/test.conf" << END
[Service]
Environment=REGENT_AGENT_ID=$agent REGENT_PLATFORM=$agent REGENT_TOKEN_FILE=/etc/regent-agent/$agent.token
Environment=REGENT_DATA=/var/lib/regent-agent/$agent REGENT_CPU=8
END
  done
  echo Environment=REGENT_PROCESS_PIDS_LIMIT=100 >> "$units/regent-agent@sandbox.service.d/test.conf"
  printf '%s\n' 'Environment=REGENT_RUNTIME=docker REGENT_DOCKER_PIDS_LIMIT=100' SupplementaryGroups=docker \
    >> "$units/regent-agent@docker.service.d/test.conf"

  mkdir -p "$root"/root/image/{bin,config,tmp}
  cp "$root/usr/bin/busybox" "$root/root/image/bin"
  chroot "$root/root/image" /bin/busybox --install -s /bin
}

set_up_cluster() {
  local agent token
  REGENT_TOKEN=$(cat "$work/cluster/admin.token")
  export REGENT_TOKEN REGENT_URL=https://$GUEST:8000 REGENT_CA_FILE=$work/cluster/ca/ca.pem
  guest 'uname -sr; systemctl --version | head -n 1; docker --version; tar -C image -c . | docker import - test:1 > /dev/null'
  for agent in "${agents[@]}"; do
    regent agent register "$agent" --platform "$agent" > /dev/null
    token=$(regent agent token "$agent")
    guest "echo $token | install -o regent-agent -m 0600 /dev/stdin /etc/regent-agent/$agent.token"
  done
  guest 'systemctl --quiet enable --now regent-agent@{sandbox,docker}; sync'
  apply_template public
  apply_template outbound
  wait_for_agents
}

# Creates a template that runs program.sh, and is named after its network.
apply_template() {
  jq --null-input --arg network "$1" --rawfile program "$suite/program.sh" '{
    metadata: {name: $network},
    spec: {
      baseImage: "test:1", command: ["busybox", "sh", "-c", $program], network: $network, stopTimeout: "45s",
      defaultResources: {cpu: "1", memory: "128Mi"}
    }
  }' > "$work/template.json"
  regent template apply --file "$work/template.json" > /dev/null
}

# Prints the result of the jq filter $1 for the output of a command of regent.
query() { regent "${@:2}" --output json | jq --raw-output "$1"; }

wait_for_agents() {
  local agent
  for agent in "${agents[@]}"; do eventually prints online query .status agent get "$agent"; done
}

# create NAME AGENT [FLAG...] starts the session NAME-AGENT, and waits for its program. `template` selects the network.
create() {
  regent session create "${template:-public}" --name "$1-$2" --platform "$2" --wait --quiet "${@:3}" > /dev/null
  eventually prints start life_of "$1-$2"
}

delete_sessions() {
  local session
  for session in $(regent session list --quiet); do regent session delete "$session" --quiet > /dev/null; done
  eventually prints '' regent session list --quiet
}

# Runs a shell command in the home of a session.
inside() { regent session exec "$1" -- busybox sh -ec "cd /config 2> /dev/null || cd; $2"; }

state_of() { query .state session get "$1"; }

# Prints the words that program.sh has recorded.
life_of() { inside "$1" 'cat life' | xargs; }

# Prints "open" or "closed" for a connection from a session to port 8080 of an address.
connection() {
  # On an emulated processor, `exec` can time out while the agent starts containers. An answer is never repeated.
  for _ in 1 2 3; do
    inside "$1" "if nc -w 5 $2 8080 -e true 2> /dev/null; then echo open; else echo closed; fi" && return
  done
  return 1
}
