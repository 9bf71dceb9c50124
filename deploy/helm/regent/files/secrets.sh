#!/bin/sh
# Creates the Secrets of a new cluster, with the CA that `regent ca` wrote to /work/new. Their names begin with $NAME.
#
# Existing Secrets are mounted below /secrets, and are never replaced. After a failure, the next run continues.
set -eu
umask 077
cd /work
account=/var/run/secrets/kubernetes.io/serviceaccount

main() {
  # In a file, because other processes can read arguments.
  echo "Authorization: Bearer $(cat $account/token)" > header
  ca=/secrets/$NAME-cluster/ca.pem
  ingress_ca=/secrets/$NAME-ingress-ca/ca.crt
  if [ ! -e "$ca" ]; then
    [ ! -e "$ingress_ca" ] || fail "the Secret $NAME-ingress-ca belongs to a cluster, but $NAME-cluster is missing: restore it"
    ca=new/ca.pem
    random=$(od -An -v -N32 -tx1 /dev/urandom)
    echo "regent_$random" | tr -d ' \n' > admin.token
    create "$NAME-cluster" "ca.pem=$ca" ca.key=new/ca.key admin.token=admin.token
  fi
  [ -e "$ingress_ca" ] || create "$NAME-ingress-ca" "ca.crt=$ca"
}

# create SECRET KEY=FILE...
#
# Each pod is another field manager, so Kubernetes refuses to replace the data of a concurrent run.
create() {
  echo "storing the Secret $1"
  path="namespaces/$(cat $account/namespace)/secrets/$1?fieldManager=$(uname -n)"
  cat > secret.yaml << END
apiVersion: v1
kind: Secret
metadata: {name: $1, labels: {app.kubernetes.io/name: $NAME}}
data:
END
  shift
  for item; do
    data=$(base64 -w 0 "${item#*=}")
    echo "  ${item%=*}: '$data'" >> secret.yaml
  done
  curl --silent --show-error --fail --max-time 30 --retry 5 --retry-connrefused --cacert $account/ca.crt -o /dev/null \
    -X PATCH -H @header -H 'Content-Type: application/apply-patch+yaml' --data-binary @secret.yaml \
    "https://kubernetes.default.svc/api/v1/$path"
}

fail() {
  echo "$1" >&2
  exit 1
}

main
