#!/bin/sh
# Gives all users the rights that the owner has, for the files and folders below the arguments. Changes only entries that need
# it, follows no links, and removes setuid and setgid from files. Must also work with BusyBox.
PATH=/bin:/usr/bin:$PATH
exec 2>/dev/null
user=$(id -u) || exit
# An image that starts as root may run its program as another user.
[ "$user" = 0 ] || set -- "$@" -user "$user"
find -H "$@" \
  \( -type d -o -type f \( ! -perm -4000 ! -perm -2000 -o -exec chmod ug-s {} \; \) \) \
  \( -perm -400 ! -perm -044 -o -perm -200 ! -perm -022 -o -perm -100 ! -perm -011 \) \
  -print0 | xargs -0 -r -n 256 chmod go+u
