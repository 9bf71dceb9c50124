# A home without a program, for `regent ssh`.
#   sudo regent template install shell
metadata:
  name: shell
spec:
  displayName: Shell
  description: For the terminal, ssh, rsync, git and editors.
  category: Development
  tags: [ssh, sftp]
  icon: icons/terminal.svg
  baseImage: localhost/regent/shell
  security: {runAsUser: 1000}
  requires: [/usr/sbin/sshd]
  persistentHome: true
  # Downloads that browsers and package managers fetch again.
  saveExclude: [/.cache/pip, /.cache/uv, /.cache/yarn, /.cache/go-build, /.cache/chromium, /.cache/mozilla, /.npm/_cacache, /.cargo/registry]
  onHostLost: restore
  hibernate: pause
  env:
    - {name: PATH, value: "$(HOME)/.local/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
  command: [sleep, infinity]
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 100m, memory: 1Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
