#!/bin/sh
# Runs the step $1 of home_user.rs, for the user $2 or that of the image. Must also work with BusyBox.
set -e
PATH=/bin:/usr/bin:$PATH
home=/.regent-home
case $1 in
  find-user) id -u > /.regent-note/user ;;
  own-home)
    user=${2:-$(cat /.regent-note/user)}
    find $home -xdev ! -user "$user" -exec chown -h "$user" {} +
    sync -f $home || sync
    ;;
  check-home)
    user=${2:-$(id -u)}
    owner=
    [ -w $home ] || owner=$(stat -c %u $home)
    # One entry of the user is enough, because the others may be those of a sidecar. Empty folders may be mount points.
    for entry in "$home"/* "$home"/.[!.]*; do
      if [ -e "$entry" ] && [ -n "$(ls -A "$entry" 2>&1)" ]; then
        owner=$(stat -c %u "$entry")
        [ "$owner" != "$user" ] || break
      fi
    done
    if [ "${owner:-$user}" != "$user" ]; then
      echo "the home belongs to user $owner, the template runs as user $user, and this agent may not change owners;" \
        "use another home, or a template with security.runAsUser: $owner"
      exit 1
    fi
    ;;
esac
