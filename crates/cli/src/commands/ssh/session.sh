# Runs in a session, in any POSIX shell. Without an argument, prints the name under which ssh can log in.
# With a public key, serves one SSH connection for that key on standard input and output.
set -eu
fail() { echo "$*" >&2; exit 1; }
find_program() {
  for program; do command -v "$program" && return; done
}

sshd=$(find_program /usr/sbin/sshd sshd) ||
  fail "the session has no OpenSSH server: install openssh-server in its image, or on the machine of its agent"
uid=$(id -u)
if [ "$uid" = 0 ]; then
  # As root, sshd insists on confining a child process. The mask has the bits of the three capabilities.
  capabilities=$(sed -n 's/^CapEff:[[:space:]]*/0x/p' /proc/self/status)
  [ $((capabilities & 0x400c0)) = $((0x400c0)) ] ||
    fail "OpenSSH cannot run as root without SETUID, SETGID and SYS_CHROOT: set security.runAsUser in the template"
  mkdir -p /run/sshd 2> /dev/null || true
fi

# sshd accepts only an unlocked account with a shell. nss_wrapper can show it such an account for any user id.
IFS=: read -r name _ _ _ _ home shell << END
$(getent passwd "$uid" 2> /dev/null || grep -s "^[^:]*:[^:]*:$uid:" /etc/passwd)
END
problem=
[ -x "${shell:=/bin/sh}" ] || problem="has no login shell"
case $shell in */nologin | */false) problem="has no login shell" ;; esac
if grep -qs "^$name:!" /etc/passwd /etc/shadow; then problem="is locked"; fi
[ -n "$name" ] || problem="is not in /etc/passwd"
wrapper=
# If only the account's home is missing, sshd works without the wrapper, but warns.
if [ -n "$problem" ] || [ ! -x "$home" ]; then
  if LD_PRELOAD=libnss_wrapper.so grep -q libnss_wrapper /proc/self/maps 2> /dev/null; then
    wrapper=libnss_wrapper.so
    name=regent
    shell=$(find_program bash sh)
  elif [ -n "$problem" ]; then
    fail "user $uid of the session $problem: install libnss-wrapper next to OpenSSH"
  fi
fi
if [ $# = 0 ]; then
  echo "$name"
  exit
fi

folder=$(mktemp -d /tmp/regent-ssh.XXXXXX)
# ssh sends HUP when it ends. That must end sshd, but not the removal of the folder.
trap 'trap "" HUP; rm -rf "$folder"' EXIT
trap : HUP INT PIPE QUIT TERM

# sshd resets the environment, the umask and the directory. This script restores them for each command.
# It starts no login shell, because /etc/profile would replace the session's PATH.
(
  unset TERM
  case ${SHELL-} in '' | */nologin | */false) SHELL=$shell ;; esac
  export SHELL
  export -p
  echo "umask $(umask)"
  echo 'cd && exec "$SHELL" ${SSH_ORIGINAL_COMMAND:+-c "$SSH_ORIGINAL_COMMAND"}'
) > "$folder/enter"

sftp=$(find_program /usr/lib*/*ssh/sftp-server /usr/libexec/sftp-server "${sshd%/*/*}/libexec/sftp-server") || sftp=sftp-server
if [ -n "$wrapper" ]; then
  printf '%s\n' "$name:*:$uid:$(id -g)::/:/bin/sh" 'sshd:*:65534:65534::/:/bin/false' > "$folder/passwd"
  echo "$name:*:$(id -g):" > "$folder/group"
  variables="LD_PRELOAD=$wrapper NSS_WRAPPER_PASSWD=$folder/passwd NSS_WRAPPER_GROUP=$folder/group"
  export $variables
  sftp="env $variables $sftp"
fi
ssh-keygen -q -t ed25519 -N '' -f "$folder/host_key" < /dev/null
printf '%s\n' "$1" > "$folder/authorized_keys"
# StrictModes would reject a key below /tmp.
cat > "$folder/config" << END
HostKey $folder/host_key
AuthorizedKeysFile $folder/authorized_keys
AuthenticationMethods publickey
StrictModes no
PermitUserRC no
LogLevel ERROR
ForceCommand exec /bin/sh $folder/enter
Subsystem sftp $sftp
END
# Keeps the shell from printing "Hangup".
exec 3>&2 2> /dev/null
(exec "$sshd" -i -e -f "$folder/config" 2>&3)
