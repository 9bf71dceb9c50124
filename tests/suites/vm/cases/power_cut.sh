# After a power cut, sessions run again with the files that they had synced. Acknowledged snapshots are intact.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

for agent in "${agents[@]}"; do
  create cut "$agent" --home "cut-$agent"
  inside "cut-$agent" 'sync life .'
done
for agent in "${agents[@]}"; do regent home snapshot "cut-$agent" before; done

cut_power
boot

for agent in "${agents[@]}"; do
  session=cut-$agent
  eventually prints 'start start' life_of "$session"
  prints open connection "$session" "$INTERNET"
  prints closed connection "$session" "$GATEWAY"
  regent home cp "$session@before:life" "$work/$session"
  prints start cat "$work/$session"
done
