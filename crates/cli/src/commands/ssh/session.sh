# Runs in a session, in any POSIX shell. Serves one SSH connection for a public key on standard input and output.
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

# nss_wrapper shows sshd an account with the same name in all sessions, also if the real one is locked or missing.
LD_PRELOAD=libnss_wrapper.so grep -q libnss_wrapper /proc/self/maps 2> /dev/null ||
  fail "the session lacks a library for its OpenSSH server: install libnss-wrapper next to that"

folder=$(mktemp -d /tmp/regent-ssh.XXXXXX)
# ssh sends HUP when it ends. That must end sshd, but not the removal of the folder.
trap 'trap "" HUP; rm -rf "$folder"' EXIT
trap : HUP INT PIPE QUIT TERM

# sshd resets the environment, the umask and the directory. This script restores them for each command.
# An interactive shell reads ~/.profile, but not /etc/profile, which would replace the session's PATH.
(
  unset TERM DISPLAY SSH_AUTH_SOCK
  case ${SHELL-} in '' | */nologin | */false) SHELL=$(find_program bash sh) ;; esac
  export SHELL
  export -p
  echo "umask $(umask)"
  cat << 'END'
cd || exit
[ -z "$SSH_ORIGINAL_COMMAND" ] || exec "$SHELL" -c "$SSH_ORIGINAL_COMMAND"
case $SHELL in */bash | */sh) [ ! -r .profile ] || exec "$SHELL" -c '. ./.profile; exec "$SHELL"' ;; esac
exec "$SHELL"
END
) > "$folder/enter"

sftp=$(find_program /usr/lib*/*ssh/sftp-server /usr/libexec/sftp-server "${sshd%/*/*}/libexec/sftp-server") || sftp=sftp-server
# xauth writes into this home.
home=${HOME:-/}
[ -x "$home" ] || home=/
printf '%s\n' "regent:*:$uid:$(id -g)::$home:/bin/sh" 'sshd:*:65534:65534::/:/bin/false' > "$folder/passwd"
echo "regent:*:$(id -g):" > "$folder/group"
variables="LD_PRELOAD=libnss_wrapper.so NSS_WRAPPER_PASSWD=$folder/passwd NSS_WRAPPER_GROUP=$folder/group"
export $variables
ssh-keygen -q -t ed25519 -N '' -f "$folder/host_key" < /dev/null
printf '%s\n' "$1" > "$folder/authorized_keys"
# StrictModes would reject a key below /tmp. After two minutes without an answer, a lost client gives up its ports.
cat > "$folder/config" << END
HostKey $folder/host_key
AuthorizedKeysFile $folder/authorized_keys
AuthenticationMethods publickey
StrictModes no
PermitUserRC no
LogLevel ERROR
ForceCommand exec /bin/sh $folder/enter
Subsystem sftp env $variables $sftp
AcceptEnv *
X11Forwarding yes
StreamLocalBindUnlink yes
ClientAliveInterval 30
ClientAliveCountMax 3
END
# Keeps the shell from printing "Hangup".
exec 3>&2 2> /dev/null
(exec "$sshd" -i -e -f "$folder/config" 2>&3)
