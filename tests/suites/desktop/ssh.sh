#!/usr/bin/env bash
# Checks that ssh, a terminal, scp, rsync, git and `ssh -L` reach the files of a workspace in which JupyterLab runs.
#
#   tests/suites/desktop/ssh.sh SESSION      with `regent` in PATH, and REGENT_URL and REGENT_TOKEN set
set -euo pipefail
trap 'echo "ssh.sh: line $LINENO failed: $BASH_COMMAND" >&2' ERR
session=$1
host=$session.regent
work=$(mktemp -d)
trap 'ssh -F /dev/null -S "$work/control" -O exit "$host" 2> /dev/null || true; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work RSYNC_RSH="ssh -F $work/config" GIT_SSH_COMMAND="ssh -F $work/config"
regent ssh-config > config

regent session exec "$session" -- sh -c 'cd && mkdir over-ssh && echo notes > over-ssh/notes'
[ "$(regent ssh "$session" -- cat over-ssh/notes < /dev/null)" = notes ]
screen=$(echo 'test -t 0 && tr a-z A-Z < over-ssh/notes; exit' | ssh -F config -tt "$host")
[[ $screen == *NOTES* ]]

head -c 5M /dev/urandom > data
scp -F config data "$host:over-ssh/data"
rsync "$host:over-ssh/data" copy
cmp data copy

git init -q -b main project
git -C project -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m pushed
ssh -F config -n "$host" git init -q --bare -b main over-ssh/project
git -C project push -q "$host:over-ssh/project" main
git clone -q "$host:over-ssh/project" clone
[ "$(git -C clone log --format=%s)" = pushed ]

# JupyterLab serves the file that scp has written.
port=$(ssh -F config -n "$host" 'echo "${REGENT_PORT_7101:-7101}"')
ssh -F config -fNM -S "$work/control" -o ExitOnForwardFailure=yes -L "$work/jupyter:127.0.0.1:$port" "$host"
curl -fsS --max-time 60 --unix-socket jupyter --referer http://localhost/ http://localhost/files/over-ssh/data | cmp - data
ssh -F config -n "$host" rm -rf over-ssh
