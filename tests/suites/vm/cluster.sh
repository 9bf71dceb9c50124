# Sets up Regent in the guest, and creates and inspects sessions.
# shellcheck shell=bash disable=SC2154 # run.sh sets the paths.

agents=(sandbox docker)
# The agent from `regent init` has the folders of the package, so the second one needs its own.
DOCKER_AGENT=/var/lib/regent-docker

regent() { timeout "$STEP_TIMEOUT" "$binary" "$@" < /dev/null; }

# Writes drop-ins for the shipped unit, and the files of an image, below `root`.
configure_cluster() {
  local units=$root/etc/systemd/system
  mkdir "$units"/regent-agent@{one,docker}.service.d
  cat > "$units/regent-agent@one.service.d/test.conf" << END
[Service]
Environment=REGENT_PLATFORM=sandbox REGENT_CPU=8 REGENT_PROCESS_PIDS_LIMIT=100
END
  cat > "$units/regent-agent@docker.service.d/test.conf" << END
[Service]
Environment=REGENT_CPU=8 REGENT_DOCKER_PIDS_LIMIT=100
ExecStart=
ExecStart=/usr/bin/regent agent run --config $DOCKER_AGENT/agent.toml --replica %i
ReadWritePaths=$DOCKER_AGENT
SupplementaryGroups=docker
END

  mkdir -p "$root"/root/image/{bin,config,tmp}
  cp "$root/usr/bin/busybox" "$root/root/image/bin"
  chroot "$root/root/image" /bin/busybox --install -s /bin
}

set_up_cluster() {
  local token
  guest 'uname -sr; systemctl --version | head -n 1; docker --version; tar -C image -c . | docker import - test:1 > /dev/null'
  guest regent init --name sandbox > /dev/null
  guest regent cluster ca > "$work/ca.pem"
  REGENT_TOKEN=$(guest regent token create)
  export REGENT_TOKEN REGENT_URL=https://$GUEST:8000 REGENT_CA_FILE=$work/ca.pem
  token=$(regent cluster add --agent)
  guest "regent join $token --name docker --runtime docker --dir $DOCKER_AGENT; chown -R regent-agent: $DOCKER_AGENT"
  guest 'systemctl --quiet enable --now regent-agent@docker; sync'
  wait_for_agents
  apply_template public
  apply_template outbound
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
