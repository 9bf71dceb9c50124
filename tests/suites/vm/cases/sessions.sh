# Sessions run, reach only the internet, hibernate and wake, on a machine with cgroup v2 and AppArmor.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

prints cgroup2fs guest stat --file-system --format %T /sys/fs/cgroup
for agent in "${agents[@]}"; do
  session=plain-$agent
  create plain "$agent"
  prints open connection "$session" "$INTERNET"
  prints closed connection "$session" "$GATEWAY"
  regent session hibernate "$session" --wait
  regent session wake "$session" --wait
  prints open connection "$session" "$INTERNET"
done
prints 'docker-default (enforce)' inside plain-docker 'cat /proc/self/attr/current'
