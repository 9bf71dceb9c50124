# Sessions keep running through an upgrade of the package, and through restarts of the agents and of the node.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

service_pids() { guest 'systemctl show --property MainPID regent regent-agent@{one,docker}'; }

# A signal or a second start would add a word.
check_undisturbed() {
  local agent
  for agent in "${agents[@]}"; do
    eventually inside "upgrade-$agent" true
    prints start life_of "upgrade-$agent"
    prints open connection "upgrade-$agent" "$INTERNET"
  done
}

for agent in "${agents[@]}"; do create upgrade "$agent"; done
pids=$(service_pids)
guest dpkg --install regent-next.deb
prints "$pids" service_pids
check_undisturbed
# The agents still start sessions, although their executable was replaced.
for agent in "${agents[@]}"; do create upgraded "$agent"; done

guest 'systemctl restart regent-agent@{one,docker}'
check_undisturbed
guest systemctl restart regent
check_undisturbed
