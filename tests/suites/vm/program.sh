# The program of all sessions. It serves HTTP, and records its starts and stops in its home. A stop takes three seconds.
# shellcheck shell=sh
cd /config 2> /dev/null || cd || exit
trap 'echo term >> life; sleep 3; echo "done" >> life; exit' TERM
httpd -f -p 8080 &
echo start >> life
wait
