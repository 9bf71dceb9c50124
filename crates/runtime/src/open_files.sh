#!/bin/sh
# Gives all users the rights that the owner has, for the files and folders below the arguments. Changes only entries that need
# it, and removes setuid and setgid from files. Must also work with BusyBox. Exits with 127 if a program is missing.
PATH=/bin:/usr/bin:$PATH
exec >/dev/null 2>&1
for program in id find xargs readlink chmod; do command -v $program || exit 127; done

# A colleague can swap any part of a path for a link at any time. So open the entry, check that it is inside of the shared folder
# $0, and change it through the descriptor.
# shellcheck disable=SC2016
change='opened=/proc/self/fd/3 status=0
for entry; do
  {
    case $(readlink $opened) in "$0" | "$0"/*)
      if [ -d $opened ]; then mode=go+u; else mode=ug-s,go+u; fi
      chmod $mode $opened || [ ! -O $opened ] || status=1
    esac
  } 3<"$entry"
done
exit $status'

user=$(id -u)
# An image that starts as root may run its program as another user.
[ "$user" != 0 ] || user=
status=0
for folder; do
  # With the capability FOWNER, a session can change the folder itself. The sticky bit would keep colleagues from starting.
  [ ! -k "$folder" ] || chmod -t "$folder"
  # The exit code of `find` does not count, because it also fails for a folder that a colleague has not opened yet.
  cd -P "$folder" && find . ${user:+-user "$user"} \( -type d -o -type f \) \
    \( -perm -400 ! -perm -044 -o -perm -200 ! -perm -022 -o -perm -100 ! -perm -011 -o -type f \( -perm -4000 -o -perm -2000 \) \) \
    -print0 | xargs -0 -r -n 256 /bin/sh -c "$change" "$PWD" || status=1
done
exit $status
