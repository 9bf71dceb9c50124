# A reload of nftables.service deletes all rules. Users stay separated, and the status advises how to get Docker's rules back.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

address_of() { inside "$1" 'ip -4 -o address' | awk '$2 != "lo" { sub("/.*", "", $4); print $4 }'; }

check_separated() {
  local address
  address=$(address_of target-docker)
  prints open connection target-docker "$address"
  prints closed connection stranger-docker "$address"
}

unhealthy='.problems | map(select(.code == "agent_unhealthy"))'

echo 'password of the stranger' | install -m 0600 /dev/stdin "$work/password"
regent user create stranger --password-file "$work/password"
template=outbound create target docker
template=outbound create stranger docker --user stranger
for agent in "${agents[@]}"; do create firewall "$agent"; done
check_separated
prints open connection stranger-docker "$INTERNET"
eventually regent cluster status --check

# Later cases need Docker's rules, also if this one fails.
trap 'guest systemctl restart docker' EXIT
guest systemctl reload nftables
start=$SECONDS
within 90 guest nft list table inet regent
echo "the table is back after $((SECONDS - start)) s"
check_separated
prints open connection firewall-sandbox "$INTERNET"
prints closed connection firewall-sandbox "$GATEWAY"
prints closed connection firewall-docker "$INTERNET"
within 120 prints true query "$unhealthy"' | any(.message + .action | contains("restart Docker"))' cluster status
within 90 exits_with 1 regent cluster status --check

trap - EXIT
guest systemctl restart docker
eventually prints '[]' query "$unhealthy" cluster status
for session in {target,stranger,firewall}-docker; do eventually prints open connection "$session" "$INTERNET"; done
prints closed connection firewall-docker "$GATEWAY"
check_separated
eventually regent cluster status --check
