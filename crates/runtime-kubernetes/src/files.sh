# Copies files with the programs of a pod's image. Has the arguments, rules and exit codes of `regent internal files`.
export LC_ALL=C
unset CDPATH TAR_OPTIONS
action=$1 path=$2 source=$3 count=$#

fail() {
  printf '%s\n' "$1" >&2
  case $1 in
    *'Permission denied'* | *'Read-only file system'*) exit 77 ;;
    *'No such file'* | *'Not a directory'*) exit 66 ;;
  esac
  exit 1
}
run() { errors=$("$@" 2>&1) || fail "$errors"; }
need() {
  for program; do
    command -v "$program" > /dev/null && continue
    echo "the image has no program \`$program\`, which copies on Kubernetes need; add it to the image" >&2
    exit 127
  done
}
exists() { [ -e "$1" ] || [ -L "$1" ]; }
is_folder() { [ -d "$1" ] && [ ! -L "$1" ]; }

# merge check|move FROM TO: the first pass finds conflicts, so that the second one replaces all files or none.
merge() {
  if ! is_folder "$2"; then
    ! is_folder "$3" || fail "cannot copy to $3: it is a folder, and the source is not"
    [ ! -e "$3" ] || [ -f "$3" ] || [ -L "$3" ] || { [ -p "$3" ] && [ -p "$2" ]; } ||
      fail "cannot copy to $3: it is a device, pipe or socket, which a copy does not replace"
    [ "$1" = move ] || return 0
    # mv would follow a link to a folder.
    [ ! -L "$3" ] || run rm -f "$3"
    run mv -f "$2" "$3"
    return
  fi
  is_folder "$3" || ! exists "$3" || fail "$3 is not a folder"
  if [ "$1" = move ]; then
    set -- "$@" "$(stat -c %a "$2")" "$(stat -c %Y "$2")"
    run chmod u+rwx "$2"
  fi
  if is_folder "$3"; then
    for entry in "$2"/* "$2"/.[!.]* "$2"/..?*; do
      exists "$entry" || continue
      is_folder "$3/${entry##*/}" || [ -w "$3" ] || fail "cannot copy to $3/${entry##*/}: Permission denied"
      merge "$1" "$entry" "$3/${entry##*/}"
    done
  elif [ "$1" = move ]; then
    run mv "$2" "$3"
  fi
  # The folder that receives the copy keeps its mode. Folders of another owner do, too.
  [ "$1" = check ] || [ "$3" = "$folder" ] || { chmod "$4" "$3"; touch -d "@$5" "$3"; } 2> /dev/null
  return 0
}

need tar ls
case $path in /*) ;; *) path=./$path ;; esac
trimmed=${path%"${path##*[!/]}"}
folder=${trimmed%/*}/ name=${trimmed##*/}
case $name in '' | . | ..) folder=$path name=. ;; esac

if [ "$action" = pack ]; then
  # The ls of busybox fails on a dangling link.
  exists "$path" || run ls -d "$path"
  [ "$path" = "$trimmed" ] || [ ! -L "$trimmed" ] || name=$name/.
  cd -P "$folder" || fail "cannot read $folder: Permission denied"
  case $(tar --version 2>&1) in *'GNU tar'*) gnu=--no-unquote ;; *) gnu= ;; esac
  { errors=$(tar -c -f - $gnu -- "$name" 2>&1 >&3); code=$?; } 3>&1
  # GNU tar exits with 1 if a file has changed. Only one that has grown is complete.
  case $code:$gnu:$errors in
    *'File shrank'* | *'File removed'*) fail "$errors" ;;
    0:* | 1:--no-unquote:*) printf '%s\n' "$errors" >&2 ;;
    *) fail "$errors" ;;
  esac
  exit
fi

need cat chmod dd mkdir mktemp mv rm stat touch
if [ "$count" = 2 ]; then
  run mkdir -p "$path"
  source=.
fi
if [ -d "$path" ]; then
  folder=$path to=$path/$source
  [ "$source" != . ] || to=$path
else
  run ls -d "${folder%/}/."
  to=$trimmed
fi
# On the file system of the destination, which may be a mount point.
place=$folder
! is_folder "$to" || place=$to
stage=
trap 'trap "" HUP PIPE TERM; [ -z "$stage" ] || rm -rf "$stage" 2> /dev/null || { chmod -R u+rwx "$stage"; rm -rf "$stage"; }' EXIT
trap 'exit 129' HUP PIPE
trap 'exit 143' TERM
created=$(mktemp -d "$place/.regent-cp-XXXXXX" 2>&1) || fail "cannot copy to $to: $created"
stage=$created
run mkdir "$stage/files"
from=$stage/files
[ "$source" = . ] || from=$from/$source
# The tar of busybox ignores -p. Other archives than those of `session cp` may omit folders, which would be open to all.
[ "$count" = 2 ] || umask 0
# GNU tar would ignore a second archive in the input; the tar of busybox extracts it.
case $(tar --version 2>&1) in *'GNU tar'*) gnu=--ignore-zeros ;; *) gnu= ;; esac
echo
# A lost connection ends this script with a signal, before its input ends.
errors=$(cd -P "$stage/files" && tar -x -o -p $gnu -f - 2>&1 && cat > /dev/null) || fail "cannot copy to $to: $errors"
exists "$from" || fail "the archive does not contain $source"
find "$stage" -type f \( -perm -4000 -o -perm -2000 \) -exec chmod ug-s {} + 2> /dev/null
if [ ! -d "$path" ]; then
  [ ! -L "$path" ] || [ -L "$from" ] || fail "$path is a link; name its target"
  [ "$path" = "$trimmed" ] || is_folder "$from" || fail "$path is not an existing folder"
fi
merge check "$from" "$to"
trap '' HUP TERM
time=$(stat -c %Y "$from")
merge move "$from" "$to"
# Removing the private folder changes the time of its parent.
rm -rf "$stage"
[ "$place" = "$folder" ] || touch -d "@$time" "$place" 2> /dev/null
exit 0
