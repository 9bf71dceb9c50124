# Regression: a descriptor of /.etc outlived its sandbox, and with it the mount that had covered the agent's token.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

guest 'install -d -m 750 -g regent-agent /srv/regent; install -d -m 777 -o daemon /srv/regent/team
  echo "folders = [\"team=/srv/regent/team\"]" >> /etc/regent-agent/agent.toml
  echo ReadWritePaths=/srv/regent >> /etc/systemd/system/regent-agent@one.service.d/test.conf
  systemctl daemon-reload; systemctl restart regent-agent@one'
eventually prints 'online team' query '"\(.status) \(.folders[0])"' agent get sandbox
jq --null-input --rawfile program "$suite/pass_descriptor.pl" '{
  metadata: {name: "team"},
  spec: {command: ["perl", "-e", $program], folders: [{name: "team", mountPath: "/team", writers: ["*"]}], defaultResources: {memory: "128Mi"}}
}' > "$work/team.json"
regent template apply --file "$work/team.json" > /dev/null

regent session create team --name receiver --wait --quiet > /dev/null
eventually guest test -e /srv/regent/team/socket
regent session create team --name sender --wait --quiet > /dev/null
eventually guest test -e /srv/regent/team/received
regent session delete sender --wait --quiet > /dev/null
guest touch /srv/regent/team/go
eventually guest test -s /srv/regent/team/readable
# The host name shows that the descriptor still works.
prints hostname guest cat /srv/regent/team/readable
