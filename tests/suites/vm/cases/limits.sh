# The kernel enforces the limits of memory, CPU and processes, and the session survives reaching them.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

# Prints a counter of the control group of the session's program.
counter() { guest "sed -n 's/^$2 //p' '$cgroup/$1'"; }

for agent in "${agents[@]}"; do
  session=limits-$agent
  create limits "$agent" --memory 64Mi --cpu 250m
  cgroup=/sys/fs/cgroup$(guest 'cut -d : -f 3 /proc/$(pgrep --newest --full "^httpd -f")/cgroup')

  inside "$session" 'dd if=/dev/zero of=/dev/null bs=16M count=1 2> /dev/null'
  exits_with 137 inside "$session" 'dd if=/dev/zero of=/dev/null bs=128M count=1'
  prints 1 counter memory.events oom_kill

  before=$(counter cpu.stat usage_usec)
  start=$SECONDS
  inside "$session" 'timeout 10 sh -c "while :; do :; done" || true'
  after=$(counter cpu.stat usage_usec)
  percent=$(((after - before) / (SECONDS - start) / 10000))
  ((percent >= 5 && percent <= 30)) || die "$session used $percent % of a CPU with a limit of 25 %"

  # The inner shell exits when it cannot fork. Regent's own processes count against the limit of 100, too.
  count=$(inside "$session" '
    (for _ in $(seq 150); do sleep 600 & echo $!; done) > pids 2> /dev/null || true
    count=0
    while read -r pid; do kill $pid; count=$((count + 1)); done < pids
    echo $count')
  ((count >= 50 && count < 100)) || die "$session started $count processes with a limit of 100"

  eventually prints start life_of "$session"
  echo "$agent: $percent % of a CPU, $count processes"
done
