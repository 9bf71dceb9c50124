"""Direct access to the files of stores, in folders and in a bucket of Garage."""

import hashlib
import os
import re
import shutil
from collections import Counter

from machines import eventually, shell
from machines.cluster import assert_healthy, wait_for
from machines.machine import STORE

ACCESS_KEY = "GK" + "1" * 24
SECRET_KEY = "2" * 64
CREDENTIALS = f"AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY}"
GARAGE_SETTINGS = f"""
metadata_dir = '/var/lib/garage/meta'
data_dir = '/var/lib/garage/blocks'
db_engine = 'sqlite'
replication_factor = 1
rpc_bind_addr = '127.0.0.1:3901'
rpc_public_addr = '127.0.0.1:3901'
rpc_secret = '{SECRET_KEY}'
[s3_api]
s3_region = 'us-east-1'
api_bind_addr = '0.0.0.0:3900'"""


class Folder:
    """Store of one machine."""

    copies = 2

    def __init__(self, node):
        self.node = node
        self.location = node.path(STORE)

    def files(self):
        """Returns the paths of all complete files. Each begins with its repository."""
        paths = (f"{folder}/{name}" for folder, _, names in os.walk(self.location) for name in names)
        return {path.removeprefix(f"{self.location}/") for path in paths if "#" not in path}

    def delete(self, file):
        (self.location / file).unlink()

    def unshared_bytes(self, repository):
        files = [path.stat() for path in (self.location / repository).rglob("*") if path.is_file()]
        return sum(file.st_size for file in files if file.st_nlink == 1)

    def assert_shared(self):
        """Checks that all names of a pack lead to one file."""
        inodes = {(path.name, path.stat().st_ino) for path in self.location.glob("*/data/*/*")}
        twice = [name for name, count in Counter(name for name, _ in inodes).items() if count > 1]
        assert not twice, f"{self.node.name} has several copies of the packs {twice}"


class Bucket:
    """Starts Garage on a further machine, and makes it the store of all nodes."""

    copies = 1

    def __init__(self, nodes):
        server = nodes[0].network.laptop
        endpoint = f"http://{server.address}:3900"
        self.url = f"{endpoint}/homes"
        self.location = f"s3:{self.url}"
        shutil.copy(shutil.which("garage"), server.network.shared)
        server.write("/etc/garage.toml", GARAGE_SETTINGS)
        server.run("systemd-run --setenv RUST_LOG=warn /opt/garage server")
        eventually(server.run, "/opt/garage status | grep HEALTHY")
        server.run(f"""
            /opt/garage layout assign -z z -c 1G $(/opt/garage node id -q | cut -d@ -f1)
            /opt/garage layout apply --version 1
            /opt/garage bucket create homes
            /opt/garage key import --yes -n regent {ACCESS_KEY} {SECRET_KEY}
            /opt/garage bucket allow --read --write homes --key {ACCESS_KEY}""")
        for node in nodes:
            variables = f"{CREDENTIALS} AWS_ENDPOINT={endpoint} AWS_ALLOW_HTTP=true"
            node.write("/etc/regent/node.env", variables.replace(" ", "\n"))
            node.run(f"sed -i 's|{STORE}|s3://homes|' /etc/regent/node.toml; sync -f /etc; systemctl restart regent")
        wait_for(nodes[0], "regent cluster status", '.homeStores | tostring | contains("regent-homes") | not')
        eventually(assert_healthy, *nodes)

    def files(self):
        listing = self._request("GET", "")
        assert "<IsTruncated>false" in listing, listing
        return set(re.findall("<Key>(.*?)</Key>", listing))

    def delete(self, file):
        self._request("DELETE", f"/{file}")

    def _request(self, method, path):
        signature = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {ACCESS_KEY}:{SECRET_KEY}"
        header = f"x-amz-content-sha256:{hashlib.sha256().hexdigest()}"
        return shell(f"curl -fsS --noproxy '*' {signature} -H {header} -X {method} {self.url}{path}")


def folders(nodes):
    return [Folder(node) for node in nodes]


def holders(stores, repository):
    return [store for store in stores if f"{repository}/config" in store.files()]


def verify(stores, homes):
    """Compares each kept save with its checksums, and lets restic read each copy of each repository."""
    for home in homes:
        # restic comes first, because an export could start a repair.
        keys = [home.key(save["name"]) for save in home.history()]
        passwords = {key["repository"].rpartition("/")[2]: key["password"] for key in keys}
        for repository, password in passwords.items():
            copies = holders(stores, repository)
            assert len(copies) >= stores[0].copies, f"{repository} has {len(copies)} copies"
            for store in copies:
                restic = f"restic --repo {store.location}/{repository} --no-lock --no-cache"
                shell(f"{CREDENTIALS} RESTIC_PASSWORD={password} no_proxy='*' {restic} check --read-data")
        home.assert_files()
        home.assert_history()


def assert_cheap(stores, repository, home_bytes):
    """Checks that a fork takes less than 2 % of its home in each store. Returns those bytes."""
    cost = max(store.unshared_bytes(repository) for store in holders(stores, repository))
    assert cost < home_bytes * 0.02, f"{repository} takes {cost} bytes for a home of {home_bytes}"
    return cost
