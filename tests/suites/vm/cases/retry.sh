# A start that fails once for a temporary reason is retried.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

# start_with_fault AGENT TOOL ARGUMENT FAULT starts a session. The first call of TOOL with ARGUMENT runs FAULT instead.
start_with_fault() {
  local tool status=0
  tool=$(guest "command -v $2")
  guest "mv $tool $tool.real; install /dev/stdin $tool << 'END'
#!/bin/bash
if [[ \" \$* \" = *' $3 '* ]] && mkdir /dev/shm/fault 2> /dev/null; then $4; fi
exec $tool.real \"\$@\"
END"
  regent session create outbound --name "retry-$1" --platform "$1" --wait || status=$?
  # The folder shows that the fault has happened.
  guest "mv $tool.real $tool; rmdir /dev/shm/fault"
  [ $status = 0 ] || die "the agent $1 did not retry the start"
  eventually prints start life_of "retry-$1"
}

# An agent tests its runtime before the first start. The fault must not hit that test.
for agent in "${agents[@]}"; do template=outbound create first "$agent"; done

# Without runc's log, the error would name a missing file. Docker reports that as an invalid request, which is not retried.
start_with_fault docker runc create 'touch log.json; exit 1'
# The shim dies while its process group still has a member. On Linux 6.12, `pidfd_open` then fails with EINVAL instead of ESRCH.
start_with_fault sandbox bwrap --unshare-pid 'kill -KILL $PPID; exec sleep 60 <&- >&- 2>&-'
