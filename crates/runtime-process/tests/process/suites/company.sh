# Gives a test machine a CA, settings for pip and npm, and the files of a package server and a Git server.
mkdir -p company/simple/hello company/package company/hello-1.0.dist-info
cd company
openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out ca.pem -subj /CN=packages -addext subjectAltName=DNS:packages
cat ca.pem >> /etc/ssl/certs/ca-certificates.crt
put /etc/pip.conf '[global]' 'index-url = https://packages/simple'

put ./hello.py 'print("from pip")'
put hello-1.0.dist-info/METADATA 'Metadata-Version: 2.1' 'Name: hello' 'Version: 1.0'
put hello-1.0.dist-info/WHEEL 'Wheel-Version: 1.0' 'Root-Is-Purelib: true'
touch hello-1.0.dist-info/RECORD
python3 -m zipfile -c simple/hello/hello-1.0-py3-none-any.whl hello.py hello-1.0.dist-info

put package/package.json '{"name": "hello", "version": "1.0.0"}'
put package/index.js 'console.log("from npm")'
tar czf hello.tgz package
put ./hello '{"name": "hello", "dist-tags": {"latest": "1.0.0"},' \
  '"versions": {"1.0.0": {"name": "hello", "version": "1.0.0", "dist": {"tarball": "https://packages/hello.tgz"}}}}'

put project/README 'from git'
(cd project; git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm first)
for key in host client; do ssh-keygen -q -t ed25519 -N '' -f $key; done
install -m 644 client /etc/company/key
put /etc/ssh/ssh_known_hosts "[git]:2222 $(cat host.pub)"
put /etc/ssh/ssh_config.d/user.conf "User $(id -un "$user")"
put ./sshd_config "HostKey $PWD/host" "AuthorizedKeysFile $PWD/client.pub" 'StrictModes no' \
  "ForceCommand git upload-pack $PWD/project"
mkdir /run/sshd
cd ..
chown -R "$user" company
