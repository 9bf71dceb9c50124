#!/usr/bin/env bash
# Runs Garage with the bucket `homes`, until it is killed. Once the bucket exists, it writes the variables for a node to DIR/bucket.env.
#
#   tests/support/garage.sh DIR API-ADDRESS RPC-ADDRESS
set -euo pipefail
mkdir -p "$1"
cd "$1"
umask 077
key=GK$(printf '1%.0s' {1..24})
secret=$(printf '2%.0s' {1..64})
export GARAGE_CONFIG_FILE=$PWD/garage.toml RUST_LOG=warn
cat > garage.toml << END
metadata_dir = '$PWD/meta'
data_dir = '$PWD/blocks'
db_engine = 'sqlite'
replication_factor = 1
rpc_bind_addr = '$3'
rpc_public_addr = '$3'
rpc_secret = '$secret'
[s3_api]
s3_region = 'us-east-1'
api_bind_addr = '$2'
END

create_bucket() {
  timeout 120 sh -c 'until garage status 2>&1 | grep -q HEALTHY; do sleep 0.2; done'
  garage layout assign -z z -c 1G "$(garage node id -q | cut -d @ -f 1)"
  garage layout apply --version 1
  garage bucket create homes
  garage key import --yes -n regent "$key" "$secret"
  garage bucket allow --read --write homes --key "$key"
  printf '%s\n' "AWS_ENDPOINT=http://$1" AWS_ALLOW_HTTP=true "AWS_ACCESS_KEY_ID=$key" "AWS_SECRET_ACCESS_KEY=$secret" > staged.env
  mv staged.env bucket.env
}
create_bucket "$2" > /dev/null &
exec garage server
