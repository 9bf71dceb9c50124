#!/bin/sh
# Adds the program /start to the files of a test image in ROOT. Like the images of LinuxServer.io, it starts as root, gives its
# home to the user PUID, becomes that user, and serves HTTPS on port 443.
#
#   tests/support/docker/add-root-init.sh ROOT
set -eu
root=$1
umask 022
chmod 755 "$root"

for file in /usr/bin/openssl $(ldd /usr/bin/openssl | grep -o '/[^ ]*'); do
  mkdir -p "$root$(dirname "$file")"
  cp --remove-destination "$file" "$root$file"
done
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=image -days 30 \
  -keyout "$root/etc/key.pem" -out "$root/etc/cert.pem" 2> /dev/null

cat > "$root/start" << 'END'
#!/bin/sh
set -e
echo "app:x:$PUID:$PUID::/config:/bin/sh" >> /etc/passwd
echo "app:x:$PUID:" >> /etc/group
chown "$PUID:$PUID" /config /etc/key.pem /etc/cert.pem
chmod 700 /config
cd /config
# More than the 64 MiB that engines give by default.
head -c 70000000 /dev/zero > /dev/shm/large
rm /dev/shm/large
su app -c '
  page="user $(id -u), $(grep CapEff /proc/self/status), shm $(df -m /dev/shm | awk "END { print \$2 }")"
  printf "HTTP/1.0 200 OK\r\nContent-Length: ${#page}\r\n\r\n%s" "$page" > page
  exec /usr/bin/openssl s_server -quiet -HTTP -accept 0.0.0.0:443 -key /etc/key.pem -cert /etc/cert.pem' &
trap 'kill $!; exit' TERM
wait
END
chmod +x "$root/start"
