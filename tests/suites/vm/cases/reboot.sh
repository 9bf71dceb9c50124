# At a clean reboot, sessions finish their handlers and get a last save. Afterwards they are in their earlier states.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

for agent in "${agents[@]}"; do
  create reboot "$agent" --home "reboot-$agent"
  create asleep "$agent"
  regent session hibernate "asleep-$agent" --wait
done

shut_down
powered_off=$(date --utc +%FT%T)
boot

for agent in "${agents[@]}"; do
  session=reboot-$agent
  eventually inside "$session" 'test $(grep -c start life) -gt 1'
  prints 'start term done start' life_of "$session"
  prints open connection "$session" "$INTERNET"

  save=$(query "first(.[] | select(.createdAt < \"$powered_off\")).name" home history "$session")
  [ -n "$save" ] || die "$session was not saved before the reboot"
  regent home cp "$session@$save:life" "$work/$session"
  prints 'start term done' xargs --arg-file "$work/$session"

  prints hibernated state_of "asleep-$agent"
  regent session wake "asleep-$agent" --wait
  eventually inside "asleep-$agent" 'test $(grep -c start life) = 2'
done
