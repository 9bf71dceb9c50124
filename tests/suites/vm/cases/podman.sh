# An agent refuses Podman's socket at its start, because no session with the default network would start there.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

socket=unix:///run/podman/podman.sock
guest "systemctl start podman.socket; docker --host $socket version > /dev/null"
regent agent register refused --platform docker
token=$(regent agent token refused)

status=0
output=$(guest "timeout 60 regent agent run --agent-id refused --token $token --servers $REGENT_URL \
  --ca-file /var/lib/regent-agent/ca.pem --data /root/refused --runtime docker --docker-host $socket 2>&1") || status=$?
echo "$output"
regent agent delete refused
((status != 0 && status != 124)) || die "the agent accepted Podman"
[[ $output = *Podman* ]] || die "the error does not name Podman"
