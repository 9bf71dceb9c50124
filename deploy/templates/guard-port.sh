#!/bin/sh
# Serves the HTTP program at a Unix socket on a port of loopback, but not to web pages. install.sh installs it as regent-guard-port.
#
#   regent-guard-port PORT SOCKET &
#
# The socket must be in a private folder. The port opens once the socket exists, so the session is not ready before its program.
# A page can reach loopback from a browser in the session, or through `port-forward`. Two kinds of requests pass:
#
# - Those from a node, which has checked the user and the origin. No page can set a header that begins with `Sec-`.
# - Those for a name of loopback, which no page can rebind, unless a page of another origin has caused them.
#
# Without a sandbox, all Unix users of the machine reach loopback. The port then admits only the user of the session.
set -eu
port=${1:?usage: regent-guard-port PORT SOCKET}
socket=${2:?usage: regent-guard-port PORT SOCKET}
folder=$socket.guard
mkdir -p "$folder"
listen=127.0.0.1:$port
[ -z "${REGENT_PORT_GUARD:-}" ] || listen=unix:$folder/http

{
  # As root, nginx would give its folders to another user, which sessions cannot.
  [ "$(id -u)" != 0 ] || echo "user $(id -un) $(id -gn);"
  sed "s|@LISTEN@|$listen|; s|@SOCKET@|$socket|" << 'END'
daemon off;
master_process off;
pid pid;
# Lower levels would log the addresses that users request.
error_log stderr crit;
events { worker_connections 1024; }

http {
  map $http_host $is_loopback { "~^(localhost|127\.0\.0\.1|\[::1\])(:\d+)?$" 1; default 0; }
  map "$http_host $http_origin" $is_own_origin { "~^(\S+) (http://\1)?$" 1; default 0; }
  map $http_sec_fetch_site $is_own_page { "" 1; none 1; same-origin 1; default 0; }
  map $http_sec_forwarded_by $checks { regent 111; default $is_loopback$is_own_origin$is_own_page; }
  # A page can set Sec_Forwarded_By, which nginx would read into the same variable.
  underscores_in_headers off;
  map $http_upgrade $connection_header { "" close; default upgrade; }

  # Pass everything on at once, with the limits of a node.
  access_log off;
  client_max_body_size 0;
  large_client_header_buffers 2 128k;
  proxy_buffering off;
  proxy_request_buffering off;
  proxy_buffer_size 64k;
  proxy_buffers 4 64k;
  proxy_redirect off;
  proxy_http_version 1.1;
  proxy_set_header Host $http_host;
  proxy_set_header Upgrade $http_upgrade;
  proxy_set_header Connection $connection_header;
  # A paused session keeps its connections. This is close to the maximum.
  client_body_timeout 24d;
  send_timeout 24d;
  proxy_read_timeout 24d;
  proxy_send_timeout 24d;
  # Unused, but nginx creates them.
  client_body_temp_path temp;
  proxy_temp_path temp;
  fastcgi_temp_path temp;
  scgi_temp_path temp;
  uwsgi_temp_path temp;

  upstream program { server "unix:@SOCKET@"; }
  server {
    listen "@LISTEN@";
    if ($checks != 111) { return 403 "Other sites cannot use this port. Open the session through Regent, or type its address with localhost.\n"; }
    location / { proxy_pass http://program; }
  }
}
END
} > "$folder/nginx.conf"

# Ends with the caller. Starts nginx again if the user or the memory limit has ended it.
while kill -0 "$PPID" 2> /dev/null; do
  if [ -S "$socket" ]; then
    rm -f "$folder/http"
    /usr/sbin/nginx -p "$folder/" -c nginx.conf &
    nginx=$!
    relay=
    if [ -n "${REGENT_PORT_GUARD:-}" ]; then
      "$REGENT_PORT_GUARD" internal private-port "$port" "$folder/http" &
      relay=$!
    fi
    wait "$nginx" || sleep 1
    [ -z "$relay" ] || kill "$relay" 2> /dev/null || true
  fi
  sleep 0.1
done
