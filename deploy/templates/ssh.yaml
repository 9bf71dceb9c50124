# An SSH server, for agents with the runtime `process`. Their machines need Debian's package openssh-server.
#   regent session create ssh --name box --param AUTHORIZED_KEYS="$(cat ~/.ssh/id_ed25519.pub)"
#   ssh -o ProxyCommand='regent session port-forward --stdio %h 22' USER@box
# USER is your name in Regent, or the Unix user of an agent without isolation. The log of the session shows it.
metadata:
  name: ssh
spec:
  displayName: SSH server
  description: For ssh, rsync, git and editors.
  category: Development
  tags: [shell, sftp]
  icon: icons/terminal.svg
  persistentHome: true
  onHostLost: restore
  parameters:
    - name: AUTHORIZED_KEYS
      description: Your public key. Keys in .ssh/authorized_keys of the home work too.
      default: ""
  command: [sh, -ec]
  args:
    - |
      ssh=$HOME/.ssh
      mkdir -p -m 700 "$ssh"
      [ -f "$ssh/host_key" ] || ssh-keygen -q -t ed25519 -N '' -f "$ssh/host_key"
      printf '%s\n' "$AUTHORIZED_KEYS" > "$ssh/keys_from_env"
      cat > "$ssh/sshd_config" << END
      ListenAddress 127.0.0.1:$PORT
      HostKey "$ssh/host_key"
      AuthorizedKeysFile "$ssh/authorized_keys" "$ssh/keys_from_env"
      AuthenticationMethods publickey
      # The folders above the home belong to the agent.
      StrictModes no
      PidFile none
      SetEnv "HOME=$HOME" "PATH=$PATH"
      Subsystem sftp internal-sftp
      END
      # Sessions are root if `regent dev` runs as root, and sshd then needs this folder.
      [ "$(id -u)" != 0 ] || mkdir -p /run/sshd
      echo "log in as $(id -un)"
      exec /usr/sbin/sshd -D -e -f "$ssh/sshd_config"
  ports:
    - {name: ssh, containerPort: 22, appProtocol: tcp}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 100m, memory: 1Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
