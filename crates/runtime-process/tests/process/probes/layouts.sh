# Imitates the /etc of the distribution $LAYOUT. Runs as root, in the namespaces of a test machine.
umask 022
mount --mkdir -t tmpfs -o mode=755 tmpfs layers
mkdir layers/upper layers/work
mount -t overlay -o lowerdir=/etc,upperdir=layers/upper,workdir=layers/work overlay /etc
for folder in /run /var/lib /usr/local/src; do mount -t tmpfs -o mode=755 tmpfs $folder; done

# Writes the file $1 with the remaining arguments as lines.
put() { mkdir -p "${1%/*}"; file=$1; shift; rm -f "$file"; printf '%s\n' "$@" > "$file"; }
# Moves $1 to $2, and leaves a link with the text $3 or $2.
move() { mkdir -p "${2%/*}"; cp -rL "$1" "$2"; rm -r "$1"; ln -s "${3:-$2}" "$1"; }

ip address add 10.0.2.50/32 dev lo
echo "agent:x:4242:4242::$PWD:/bin/sh" >> /etc/passwd
put /etc/hosts '127.0.0.1 localhost' '198.51.100.7 printer'
put /etc/nsswitch.conf 'passwd: files' 'group: files' 'hosts: files dns'
put /etc/ssh/ssh_config 'Include /etc/ssh/ssh_config.d/*.conf' 'Host *' '  ConnectTimeout 77'
put /etc/ssh/ssh_config.d/site.conf 'Host git' '  Port 2222'
put /etc/ssh/ssh_config.d/site.conf.old 'not a setting'
put /etc/company/proxy 'http://proxy.example'
ln -sfn /usr/share/zoneinfo/Asia/Tokyo /etc/localtime

# Links that sandboxes must not follow.
put /run/private/file secret; chmod 700 /run/private; ln -s /run/private/file /etc/private
put /run/service/file secret; ln -s /run/service /etc/service
put /run/owned secret; chown 4242 /run/owned; ln -s /run/owned /etc/owned
put /run/mixed/key secret; chown 4242 /run/mixed/key; chmod 600 /run/mixed/key; ln -s /run/mixed /etc/ssl/mixed

case $LAYOUT in
  debian)
    # The first name server refuses, and the second one is silent.
    put /etc/resolv.conf 'domain example' 'options timeout:1 attempts:5' 'nameserver 198.51.100.1' 'nameserver 127.0.0.54' \
      'nameserver 127.0.0.53'
    # As in a container, after its machine has replaced the file.
    cp /etc/resolv.conf /run/deleted; mount --bind /run/deleted /etc/resolv.conf; rm /run/deleted
    ;;
  ubuntu)
    put /etc/resolv.conf 'nameserver 127.0.0.53' 'search invalid example'
    move /etc/resolv.conf /run/systemd/resolve/stub-resolv.conf ../run/systemd/resolve/stub-resolv.conf
    chown -R 101 /run/systemd/resolve
    move /etc/ssh/ssh_config.d/site.conf /usr/local/src/site.conf
    move /usr/local/src/site.conf /var/lib/site.conf
    ;;
  fedora)
    echo machine.example > /proc/sys/kernel/hostname
    put /etc/resolv.conf 'nameserver ::1'
    move /etc/nsswitch.conf /etc/authselect/nsswitch.conf
    move /etc/ssl/certs /etc/pki/tls/certs ../pki/tls/certs
    put /etc/ssh/ssh_config.d/site.conf 'Match final all' '  Include /etc/crypto-policies/back-ends/openssh.config'
    put /etc/crypto-policies/back-ends/openssh.config 'Port 2222'
    move /etc/crypto-policies/back-ends/openssh.config /usr/local/src/openssh.txt
    ;;
  suse)
    put /etc/resolv.conf 'search example' 'options use-vc' 'nameserver 127.0.0.9' 'nameserver 127.0.0.53'
    move /etc/resolv.conf /var/run/netconfig/resolv.conf
    put /etc/ssh/ssh_config.d/site.conf 'Include "/etc/our sites/*/ssh"'
    put '/etc/our sites/git/ssh' 'Port 2222'
    move /etc/ssl/certs /var/lib/ca-certificates/pem
    ;;
  managed)
    put /etc/resolv.conf 'search example' 'nameserver 127.0.0.53'
    put /etc/ssh/ssh_config 'include=ssh_config.d/site.conf missing/* # of the site' 'ConnectTimeout 77'
    for path in resolv.conf hosts ssl/certs; do move /etc/$path /var/lib/managed/$path; done
    move /etc/company/proxy /run/company/proxy ../../var/run/company/proxy
    ;;
esac
