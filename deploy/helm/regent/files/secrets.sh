#!/bin/sh
# Moves secrets between Kubernetes and the folder of `regent cert cluster`, which runs between `load` and `store`.
#
# The existing Secrets are mounted below /secrets. The CA and the Secret of the cluster are never replaced. Secrets are
# stored in an order that lets the next run continue after a failure.
#
# Variables: NAME (prefix of Secrets), NODES (words of the form ID=SECRET), REVISION (of the certificates).
set -eu
umask 077
cd /work
account=/var/run/secrets/kubernetes.io/serviceaccount
ca=/secrets/$NAME-ca
cluster=/secrets/$NAME-cluster

# Lists the Secrets to write in the file `due`. Only `load` reads the mounts, because they can change at any time.
load() {
  : > due
  for node in $NODES; do
    secret=${node#*=}
    if [ -e "/secrets/$secret/tls.crt" ] && [ ! -e "$cluster/ca.pem" ]; then
      fail "the Secret $secret belongs to a cluster, but $NAME-cluster is missing: restore it"
    fi
    [ "$(cat "/secrets/$secret/revision" 2> /dev/null || echo 0)" -ge "$REVISION" ] || echo "$secret" >> due
    # A certificate names its node, and a new node can take over the pod.
    grep -qsx "${node%=*}" "/secrets/$secret/node" || echo "$secret" >> due
  done

  if [ -e "$cluster/ca.pem" ]; then
    # The key of the CA may be stored offline while no certificate is due.
    [ -s due ] || return 0
    if [ ! -e "$ca/ca.key" ] || ! cmp -s "$ca/ca.pem" "$cluster/ca.pem"; then
      fail "a node needs a new certificate, but the Secret $NAME-ca is missing or has another CA: restore it"
    fi
  else
    echo "$NAME-cluster" >> due
  fi

  if [ -e "$ca/ca.key" ]; then
    mkdir -p new/ca
    cp "$ca/ca.pem" "$ca/ca.key" new/ca
  else
    echo "$NAME-ca" >> due
  fi
  echo "$NAME-ingress-ca" >> due
}

store() {
  # In a file, because other processes can read arguments.
  echo "Authorization: Bearer $(cat $account/token)" > header
  echo "$REVISION" > revision
  write "$NAME-ca" Opaque force=false ca.pem=new/ca/ca.pem ca.key=new/ca/ca.key
  write "$NAME-cluster" Opaque force=false ca.pem=new/ca/ca.pem cluster.secret=new/cluster.secret admin.token=new/admin.token
  write "$NAME-ingress-ca" Opaque force=true ca.crt=new/ca/ca.pem
  for node in $NODES; do
    files=new/node-${node%=*}
    echo "${node%=*}" > node
    write "${node#*=}" kubernetes.io/tls force=true "tls.crt=$files/node.pem" "tls.key=$files/node.key" revision=revision node=node
  done
}

# write SECRET TYPE force=BOOLEAN KEY=FILE...: writes a Secret if it is due.
#
# Each pod is another field manager. Without force, Kubernetes therefore refuses to replace the data of a concurrent run.
write() {
  grep -qxF "$1" due || return 0
  echo "storing the Secret $1"
  path="namespaces/$(cat $account/namespace)/secrets/$1?fieldManager=$(uname -n)&$3"
  cat > secret.yaml << END
apiVersion: v1
kind: Secret
metadata: {name: $1, labels: {app.kubernetes.io/name: $NAME}}
type: $2
data:
END
  shift 3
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

"$1"
