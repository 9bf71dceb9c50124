# Follows docs/operate/team.md and docs/operate/routine.md. Runs each block of commands in order, as a user with sudo, and changes only the
# placeholders TOKEN, NAME and FILE.
# shellcheck shell=bash disable=SC2154 # run.sh sets the paths.

# Numbers of the machines in the cluster.
members=(1 2 3)

follow_team() {
  local n job jobs=()
  open_page docs/operate/team.md
  next_block
  installation=$commands
  for n in "${members[@]}"; do
    on "$n" "$installation" > /dev/null &
    jobs+=($!)
  done
  for job in "${jobs[@]}"; do wait "$job"; done

  follow 1 # init
  join_others
  next_block
  wait_until_healthy "$commands"

  give 1 http.pem http.key client.secret
  follow 1 # sets the access for browsers
  follow 1 # prints the link
  local link=$output
  follow 1 # adds the provider
  browser admin "$link"
  browser write
  follow 1 # lists the sessions
  grep -q ' running ' <<< "$output" || die "her session is not listed"
  close_page
}

follow_routine() {
  open_page docs/operate/routine.md
  next_block
  wait_until_healthy "$commands"
  upgrade
  reboot_her_machine
  replace_her_machine
  rotate_keys
  restore
  close_page
}

upgrade() {
  local n before
  before=$(session .generation)
  follow 1 # takes a backup
  FILE=next.deb next_block
  for n in "${members[@]}"; do
    give "$n" next.deb
    on "$n" "$commands" > /dev/null
    # shellcheck disable=SC2016 # The machine expands this.
    inside "$n" 'for unit in regent regent-agent@one; do [ /proc/$(systemctl show -P MainPID $unit)/exe -ef /usr/bin/regent ]; done' ||
      die "m$n still runs the old program"
    wait_until_healthy
  done
  [ "$(session .generation)" = "$before" ] || die "the upgrade has restarted her session"
}

reboot_her_machine() {
  local NAME
  NAME=$(session .agentId)
  follow "${NAME#m}" # drains and reboots
  eventually 1 '^active$' inside "${NAME#m}" 'systemctl is-active reboot.target'
  browser read
  inside "${NAME#m}" 'systemctl start multi-user.target'
  follow "${NAME#m}" # uncordons
  wait_until_healthy
}

# The new machine, m4, gets the address of the dead one, so DNS stays as it is.
replace_her_machine() {
  local NAME dead
  NAME=$(session .agentId) dead=${NAME#m}
  destroy_machine "$dead"
  unset "members[dead - 1]"
  members=("${members[@]}" 4)
  start_member 4 "$dead"
  on 4 "$installation" > /dev/null
  eventually 1 "^$NAME .* offline " admin 'agent list'

  follow "${members[0]}" # prints the token
  TOKEN=$output follow 4
  wait_until_healthy
  eventually 1 "^running m[^$dead]$" session '.state + " " + .agentId'
}

rotate_keys() {
  local before
  before=$(admin 'cluster ca')
  follow "${members[0]}"
  grep '^    ' <<< "$output" > "$files/recovery.key"
  [ "$(admin 'cluster ca')" != "$before" ] || die "the CA is the same"
  browser read
}

# Uses the backup that a node writes after the rotation.
restore() {
  local n first=${members[0]} rotation
  rotation=$(awk '/since revision/ { print $NF }' "$files/recovery.key")
  # The name of a backup ends with its revision.
  eventually 1 backup inside "$first" "ls /var/lib/regent-backups | awk -F - '/backup$/ && \$NF + 0 >= $rotation'"
  admin 'template delete workspace'

  next_block # leaves
  for n in "${members[@]}"; do on "$n" "$commands"; done
  give "$first" recovery.key
  follow "$first" # lists the backups
  FILE=$(awk 'NR == 2 { print $NF }' <<< "$output") follow "$first"
  join_others
  follow "$first" # confirms the accounts
  wait_until_healthy
  admin 'template get workspace' > /dev/null
  browser signInAndRead # the restore has ended all logins
}

# Runs the next block on the second and third machine, with the tokens that `init` has printed.
join_others() {
  local tokens i
  mapfile -t tokens < <(sed -n 's/^ *sudo regent join //p' <<< "$output")
  next_block
  for i in 0 1; do on "${members[i + 1]}" "${commands/TOKEN/${tokens[i]}}"; done
}

wait_until_healthy() {
  eventually 3 ' online +eligible .* sandbox ' admin 'agent list'
  eventually 2 '^failure tolerance: 1 |^no problems found$' on "${members[0]}" "${1:-sudo regent cluster status}"
}

admin() { on "${members[0]}" "sudo regent $1"; }

# Prints a field of the colleague's session.
session() { admin 'session list --user anna@example.org -o json' | jq -er ".[0] | $1"; }

open_page() { page=$1 followed=0; }

close_page() {
  [ -z "$(block $((followed + 1)))" ] || die "$page has more than $followed blocks"
  echo "team: followed the $followed blocks of $page after $SECONDS s"
}

# Prints the nth block of commands.
block() { awk -v RS= -v n="$1" '/^    / && ++seen == n' "$page" | cut -c 5-; }

# Sets `commands` to the next block, with the values of the placeholders that are set as variables.
next_block() {
  local placeholder
  followed=$((followed + 1))
  commands=$(block $followed)
  [ -n "$commands" ] || die "$page has no block $followed"
  echo "== block $followed after $SECONDS s: ${commands%%$'\n'*}"
  for placeholder in TOKEN NAME FILE; do commands=${commands//$placeholder/${!placeholder-$placeholder}}; done
}

# Runs the next block on a machine, and sets `output`.
follow() {
  next_block
  output=$(on "$1" "$commands") || die "block $followed of $page on m$1: $output"
  echo "$output"
}

# Repeats a command until this number of its lines match a pattern.
eventually() {
  local deadline=$((SECONDS + 180)) text
  until text=$("${@:3}" 2>&1) && [ "$(grep -cE "$2" <<< "$text")" = "$1" ]; do
    [ $SECONDS -lt $deadline ] || die "expected $1 lines with '$2' in: $text"
    sleep 0.5
  done
}

die() { echo "FAILED: $*" >&2; exit 1; }
