# PostgreSQL, for agents with the runtime `process`.
#   sudo regent template install postgresql
#   regent session port-forward NAME 5432
#   psql -h 127.0.0.1 -U postgres
metadata:
  name: postgresql
spec:
  displayName: PostgreSQL
  description: An SQL database. Connect through port-forward, as the user postgres.
  category: Data
  tags: [database, sql]
  icon: icons/database.svg
  # Debian's server is in a folder with its version, but brings this program along.
  requires: [pg_ctlcluster]
  persistentHome: true
  restoreExact: true
  command: [sh, -ec]
  args:
    - |
      PATH=$PATH:$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
      # PostgreSQL refuses user id 0, which sessions have if `regent dev` runs as root.
      as=
      [ "$(id -u)" != 0 ] || as='unshare --map-user=65534 --map-group=65534'

      # Regent has already authenticated the user, so the database needs no password.
      if [ ! -d "$HOME/data" ]; then
        rm -rf "$HOME/data.new"
        $as initdb --username postgres --auth trust --encoding UTF8 --no-locale --no-instructions "$HOME/data.new"
        mv "$HOME/data.new" "$HOME/data"
      fi
      # A home has one session at a time, and the process id in an old lock may now be that of another program.
      rm -f "$HOME/data/postmaster.pid"
      # Without a sandbox, all Unix users of the machine reach loopback.
      if [ -n "${REGENT_PORT_GUARD:-}" ]; then
        run=$(mktemp -d /tmp/postgresql.XXXXXX)
        "$REGENT_PORT_GUARD" internal private-port "$PORT" "$run/.s.PGSQL.$PORT" &
        exec $as postgres -D "$HOME/data" -h '' -p "$PORT" -k "$run"
      fi
      exec $as postgres -D "$HOME/data" -h 127.0.0.1 -p "$PORT" -k ''
  ports:
    - {name: sql, containerPort: 5432, appProtocol: tcp}
  defaultResources: {cpu: "2", cpuRequest: 250m, memory: 1Gi, disk: 20Gi}
