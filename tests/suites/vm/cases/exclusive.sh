# Exclusive sessions run beyond their first deadline, so their watchdogs accept the clock and the renewals of the agent.
# shellcheck shell=bash disable=SC2016,SC2154 # run.sh sets the variables.

for agent in "${agents[@]}"; do create exclusive "$agent" --exclusive; done
# Without a renewal, a watchdog kills its session within the host timeout of 60 s.
inside exclusive-docker 'sleep 60'
for agent in "${agents[@]}"; do
  prints start life_of "exclusive-$agent"
  prints 'running true' query '"\(.state) \(.exclusive)"' session get "exclusive-$agent"
done
